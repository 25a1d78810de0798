//! Shorthands for the reply shapes of administrative commands.

use gridkv_core::resp::Reply;

pub(super) trait ReplyExt {
    /// Writes an integer, or `i64::MAX` if it does not fit.
    fn number(&mut self, value: impl TryInto<i64>);
    fn bulk_array(&mut self, items: &[impl AsRef<[u8]>]);
    fn simple_set(&mut self, items: &[&str]);
    /// Writes one key and value of a map.
    fn bulk_entry(&mut self, key: &str, value: &str);
    fn number_entry(&mut self, key: &str, value: impl TryInto<i64>);
}

impl ReplyExt for Reply<'_> {
    fn number(&mut self, value: impl TryInto<i64>) {
        self.integer(value.try_into().unwrap_or(i64::MAX));
    }

    fn bulk_array(&mut self, items: &[impl AsRef<[u8]>]) {
        self.array(items.len());
        items.iter().for_each(|item| self.bulk(item.as_ref()));
    }

    fn simple_set(&mut self, items: &[&str]) {
        self.set(items.len());
        items.iter().for_each(|item| self.simple(item));
    }

    fn bulk_entry(&mut self, key: &str, value: &str) {
        self.bulk(key.as_bytes());
        self.bulk(value.as_bytes());
    }

    fn number_entry(&mut self, key: &str, value: impl TryInto<i64>) {
        self.bulk(key.as_bytes());
        self.number(value);
    }
}
