//! `CONFIG REWRITE`: writes the options changed at run time to the configuration file, so that they
//! survive a restart.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use gridkv_storage::atomic_file::{Access, replace};
use toml_edit::{DocumentMut, Value};

use crate::api::plugin::ApiState;
use crate::api::settings::OptionChanges;
use crate::runtime::node::Node;

/// The options changed since startup, with their values as text.
#[derive(Debug, Default)]
pub(crate) struct ConfigOverrides {
    changed: Mutex<BTreeMap<&'static str, String>>,
}

impl ConfigOverrides {
    pub(crate) fn record(&self, changes: &[(&'static str, String)]) {
        let mut overrides = self.changed.lock().unwrap_or_else(PoisonError::into_inner);
        overrides.extend(changes.iter().cloned());
    }

    fn get(&self, name: &str) -> Option<String> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Forgets the options that the file has changed since.
    pub(crate) fn forget(&self, names: &[&'static str]) {
        self.changed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|name, _| !names.contains(name));
    }

    /// Writes the changed options to `file`, preserving its comments, order and other options.
    /// The file is replaced atomically and durably, so this must not run on a core. Returns the options.
    fn write(&self, file: &Path) -> Result<OptionChanges, String> {
        let overrides = self.changed.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let error_text = |error: &dyn std::fmt::Display| format!("{}: {error}", file.display());
        let text = std::fs::read_to_string(file).map_err(|error| error_text(&error))?;
        let mut document: DocumentMut = text.parse().map_err(|error| error_text(&error))?;
        for (name, value) in &overrides {
            let item = document.entry(name).or_insert(toml_edit::value(""));
            let old = item.as_value().ok_or_else(|| error_text(&format!("{name} is a table")))?;
            let mut new = Value::from(value);
            *new.decor_mut() = old.decor().clone();
            *item = toml_edit::Item::Value(new);
        }
        // Keep a symbolic link, and the permissions of the old file, because it may contain a password.
        let target = file.canonicalize().map_err(|error| error_text(&error))?;
        replace(&target, ".new", Access::Inherited, document.to_string().as_bytes())
            .map_err(|error| error_text(&error.source))?;
        Ok(overrides.into_iter().collect())
    }
}

/// Writes the changed options of a node to its file. A reload then takes them for unchanged. Waits for the disk and
/// for a reload, so it must not run on a core.
pub(crate) fn rewrite(node: &Node, file: &Path) -> Result<(), String> {
    let mut loaded =
        ApiState::of(node).loaded_config.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(password) = node.server().config_overrides.get("password")
        && password != loaded.password
    {
        node.server().users.check_password(&password)?;
    }
    for (name, value) in node.server().config_overrides.write(file)? {
        if loaded.overridden.contains(name) {
            tracing::warn!(name, "at the next start, a flag or variable overrides this option");
        } else {
            loaded.set(name, &value).expect("the value was already validated");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn rewrite_changes_only_the_changed_options() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = temp_dir.path().join("gridkv.toml");
        let original = "# mine\nmax_clients = 10 # enough\n\nlisten = \"127.0.0.1:7000\"\n";
        std::fs::write(&file, original).unwrap();
        let overrides = ConfigOverrides::default();
        overrides.write(&file).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), original);
        overrides.record(&[("max_clients", "20".to_owned()), ("slowlog_len", "1".to_owned())]);
        overrides.record(&[("slowlog_len", "7".to_owned())]);
        assert_eq!(overrides.write(&file).unwrap().len(), 2);
        let rewritten = std::fs::read_to_string(&file).unwrap();
        assert!(rewritten.starts_with("# mine\n") && rewritten.contains("# enough"), "{rewritten}");
        let mut config = Config::default();
        config.set_from_toml(&rewritten, "file").unwrap();
        assert_eq!((config.max_clients, config.slowlog_len), (20, 7));
        assert_eq!(config.text("listen").as_deref(), Some("127.0.0.1:7000"));
    }
}
