//! The global tables `KEYS` and `ARGV`.
//!
//! Creating two tables and storing them in the read-only globals costs more than running a short
//! script, so the tables are reused.
//!
//! # Invariants
//!
//! - A script finds only its own arguments in the tables, and no metatable.
//! - Clearing a table takes time proportional to its capacity, so tables that may have become large
//!   are replaced. That is the case whenever the size of the heap has changed. The interpreter
//!   allocates small objects from pages, so short scripts rarely change it.

use mlua::{Lua, LuaString, Result, Table};

use super::context::allocate;

const NAMES: [&str; 2] = ["KEYS", "ARGV"];

pub(super) struct ArgumentTables {
    tables: [Table; 2],
    /// The size of the heap when the tables were created, in bytes.
    heap_bytes: usize,
}

impl ArgumentTables {
    /// Stores empty tables in `globals`, which is read-only afterwards.
    pub(super) fn new(lua: &Lua, globals: &Table) -> Result<Self> {
        let tables = [lua.create_table()?, lua.create_table()?];
        globals.set_readonly(false);
        let stored =
            NAMES.iter().zip(&tables).try_for_each(|(name, it)| globals.raw_set(*name, it));
        globals.set_readonly(true);
        stored.map(|()| Self { tables, heap_bytes: lua.used_memory() })
    }

    /// Replaces the contents of the tables with the keys and the other arguments of a script.
    pub(super) fn set(&mut self, lua: &Lua, globals: &Table, lists: [&[&[u8]]; 2]) -> Result<()> {
        let bytes = lists.into_iter().flatten().map(|arg| arg.len() + 1).sum();
        allocate(lua, bytes, || {
            if lua.used_memory() != self.heap_bytes {
                *self = Self::new(lua, globals)?;
            }
            self.tables.iter().zip(lists).try_for_each(|(table, list)| refill(table, list))
        })
    }
}

fn refill(table: &Table, list: &[&[u8]]) -> Result<()> {
    table.clear()?;
    if table.has_metatable() {
        table.set_metatable(None)?;
    }
    for (index, arg) in (1..).zip(list) {
        // mlua pushes a `str` directly, but creates a handle for any other string.
        match str::from_utf8(arg) {
            Ok(text) => table.raw_seti(index, text)?,
            Err(_) => table.raw_seti(index, LuaString::wrap(arg))?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_tables_are_reused() {
        let lua = Lua::new();
        let globals = lua.create_table().unwrap();
        let mut arguments = ArgumentTables::new(&lua, &globals).unwrap();
        let [.., first, second, large, last] = [1, 1, 1, 1, 100_000, 1].map(|count| {
            arguments.set(&lua, &globals, [&[], &vec![&b"\xff"[..]; count]]).unwrap();
            globals.raw_get::<Table>("ARGV").unwrap()
        });
        assert!(first == second && large != last);
        assert_eq!(last.raw_get::<LuaString>(1).unwrap(), b"\xff");
    }
}
