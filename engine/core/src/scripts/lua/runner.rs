//! Calls scripts in protected mode. Unlike a plain call through mlua, this preserves the value that
//! a script raises.

use mlua::{Function, Result, Table, Value};

/// The values that `prelude.luau` returns.
pub(super) struct Runner {
    pub(super) xpcall: Function,
    pub(super) error_handler: Function,
    /// The handler stores the line of an error at index 1.
    pub(super) error_line: Table,
}

impl Runner {
    /// Returns whether the script has succeeded, and its result or error.
    pub(super) fn call(&self, script: &Function) -> Result<(bool, Value)> {
        self.xpcall.call((script, &self.error_handler))
    }

    /// Returns the line at which the last script failed, if it is known.
    pub(super) fn take_error_line(&self) -> Result<Option<u32>> {
        let line = self.error_line.raw_get(1);
        self.error_line.clear().and(line)
    }
}
