//! Options that can be changed at run time, with `CONFIG SET` or by reloading the configuration.

use std::sync::PoisonError;

use futures_lite::future::block_on;
use gridkv_core::error::Error;
use gridkv_storage::Durability;

use crate::api::engine::Engine;
use crate::api::handle::Handle;
use crate::api::plugin::ApiState;
use crate::config::{Config, OPTIONS};
use crate::runtime::state::CoreState;

/// The options that can be changed without a restart.
const DYNAMIC_OPTIONS: [&str; 26] = [
    "cache",
    "client_timeout",
    "cluster_secret",
    "durability",
    "eviction",
    "keyspace_events",
    "large_reply",
    "large_request",
    "latency_threshold",
    "log",
    "max_clients",
    "max_memory",
    "max_tracked_reads",
    "min_replicas",
    "password",
    "protected_mode",
    "request_memory",
    "request_timeout",
    "quorum_timeout",
    "script_kill_threshold",
    "script_timeout",
    "slowlog_len",
    "slowlog_threshold",
    "stream_node_entries",
    "trace_sample",
    "trusted_keys",
];

/// Option names with their new values as text.
pub(crate) type OptionChanges = Vec<(&'static str, String)>;

/// The error returned when no option was changed.
#[derive(Debug)]
pub(crate) enum ReconfigureError {
    /// The value of the option at this index was rejected.
    Rejected(usize, String),
    Failed(Error),
}

impl From<Error> for ReconfigureError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Handle {
    /// Returns the options in effect, of which every core has a copy.
    pub(crate) async fn current_settings(&self) -> Result<Config, Error> {
        self.caller().on_core(0, |state: &mut CoreState| state.settings.clone()).await
    }

    /// Like [`Handle::reconfigure`], but blocks, and names the rejected option in the error.
    fn reconfigure_blocking(&self, changes: &OptionChanges) -> Result<(), String> {
        block_on(self.reconfigure(changes.clone())).map_err(|error| match error {
            ReconfigureError::Rejected(index, reason) => format!("{}: {reason}", changes[index].0),
            ReconfigureError::Failed(error) => error.to_string(),
        })
    }

    /// Changes options on all cores. Either all changes are applied or none.
    pub(crate) async fn reconfigure(&self, changes: OptionChanges) -> Result<(), ReconfigureError> {
        let mut candidate = self.current_settings().await?;
        for (index, (name, value)) in changes.iter().enumerate() {
            let reject = |reason| ReconfigureError::Rejected(index, reason);
            candidate.set_option(name, value).map_err(|it| reject(it.to_string()))?;
            if let Some(reason) = rejection_reason(&self.node().config, &candidate) {
                return Err(reject(reason));
            }
        }
        let names: Vec<&str> = changes.iter().map(|(name, _)| *name).collect();
        let reconfigured =
            ApiState::of(self.node()).plugin.reconfigure(self, &names, &candidate).await;
        reconfigured.map_err(|(index, reason)| ReconfigureError::Rejected(index, reason))?;
        if names.contains(&"log") {
            let mut log = self.node().log_filter.lock().unwrap_or_else(PoisonError::into_inner);
            log.clone_from(&candidate.log);
        }
        let apply = move |state: &mut CoreState| apply(state, &changes);
        self.caller().on_all_cores(apply).await?;
        Ok(())
    }
}

/// The result of reloading a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReloadReport {
    /// Options whose new values are now in effect.
    pub changed: Vec<&'static str>,
    /// Options whose new values take effect at the next start.
    pub needs_restart: Vec<&'static str>,
}

impl Engine {
    /// Applies the options in `config` that have changed since the start or the last reload, and can be set at run
    /// time. The others keep what `CONFIG SET` has given them. Also reloads the cluster secret file, and the ACL file if it
    /// has changed.
    /// TLS certificates are reloaded automatically.
    ///
    /// # Errors
    ///
    /// Returns a one-line message that names an invalid option or file. Nothing has changed.
    pub fn reload(&self, config: &Config) -> Result<ReloadReport, String> {
        self.reload_from(|| Ok(config.clone()))
    }

    /// Like [`Engine::reload`], for options that `load` reads from [`Config::file`]. No `CONFIG REWRITE` runs
    /// meanwhile.
    ///
    /// # Errors
    ///
    /// Those of `load` and of [`Engine::reload`].
    pub fn reload_from(
        &self,
        load: impl FnOnce() -> Result<Config, String>,
    ) -> Result<ReloadReport, String> {
        let handle = self.handle();
        let state = ApiState::of(handle.node());
        let mut loaded = state.loaded_config.lock().unwrap_or_else(PoisonError::into_inner);
        let mut config = load()?;
        let current = block_on(handle.current_settings()).map_err(|error| error.to_string())?;
        // Apply the same defaults as at startup: a cache evicts even if its configuration does not
        // set `eviction`.
        config.set_retention(current.retention).map_err(|error| error.to_string())?;
        for (name, value) in handle.cluster().iter().flat_map(|it| it.shared_options(handle.node()))
        {
            config.set(name, &value).map_err(|error| error.to_string())?;
        }
        // The new file may be meant to replace the password, and is not read before a restart.
        let keeps_password = config.acl_file != current.acl_file && config.password.is_empty();
        let mut report = ReloadReport::default();
        let mut changes = OptionChanges::new();
        for option in OPTIONS {
            let new = config.text(option.name);
            let is_dynamic = DYNAMIC_OPTIONS.contains(&option.name);
            if new == current.text(option.name) || (is_dynamic && new == loaded.text(option.name)) {
                continue;
            }
            if is_dynamic && !(option.name == "password" && keeps_password) {
                report.changed.push(option.name);
                changes.push((option.name, new.unwrap_or_default()));
            } else {
                report.needs_restart.push(option.name);
            }
        }
        // These paths are unchanged, but the files may have other contents.
        let secret = &config.cluster.secret;
        if secret.starts_with("file:") && *secret == current.cluster.secret {
            changes.push(("cluster_secret", secret.clone()));
        }
        if config.acl_file == current.acl_file && config.acl_file.is_some() {
            changes.extend(config.text("acl_file").map(|path| ("acl_file", path)));
        }
        handle.reconfigure_blocking(&changes)?;
        state.plugin.on_reloaded(handle.node(), &report.changed);
        if keeps_password {
            config.password.clone_from(&loaded.password);
        }
        *loaded = config;
        Ok(report)
    }

    /// Returns the current log filter ([`Config::log`]). Clients can change it with
    /// `CONFIG SET loglevel`.
    #[must_use]
    pub fn log_filter(&self) -> String {
        self.handle().node().log_filter.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns the reason why a running node cannot switch to these settings, if there is one.
fn rejection_reason(initial: &Config, requested: &Config) -> Option<String> {
    // Like Redis without its log, a node in memory accepts any `CONFIG SET appendfsync`.
    if let Err(error) =
        (Config { durability: initial.durability, ..requested.clone() }).check_backend()
    {
        return Some(error.to_string());
    }
    if requested.cluster.has_read_leases
        && requested.cluster.request_timeout <= requested.cluster.clock_drift_max
    {
        return Some("with `read_leases`, it must be longer than `max_clock_drift`".to_owned());
    }
    // A store syncs at the interval that it was opened with, and more often only on request.
    let is_possible = match (initial.durability, requested.durability) {
        (Durability::Commit, _) | (_, Durability::Commit | Durability::None) => true,
        (Durability::Interval(old), Durability::Interval(new)) => old <= new,
        (Durability::None, Durability::Interval(_)) => false,
    };
    let initial = initial.text("durability").unwrap_or_default();
    (!is_possible).then(|| {
        format!("the node was started with durability = {initial}: restart it to use this value")
    })
}

/// Applies validated option changes to one core.
fn apply(state: &mut CoreState, changes: &OptionChanges) {
    let settings = &mut state.settings;
    for (name, value) in changes {
        settings.set(name, value).expect("the value was already validated");
    }
    if let Some(replication) = &mut state.core.replication {
        replication.set_trace_sample(settings.cluster.trace_sample);
        replication.set_timeouts(settings.cluster.request_timeout, settings.cluster.quorum_timeout);
    }
    state.core.budget().limits().set(settings.request_limits_on(state.node.layout.core_count));
    state.recorder.stalls.spike_min.set(settings.latency_threshold);
    for shard in state.core.shards.iter_mut() {
        shard.set_durability(settings.durability);
    }
    if changes.iter().any(|(name, _)| ["cache", "max_memory", "eviction"].contains(name)) {
        for shard in state.core.shards.iter_mut() {
            shard.set_memory_limit(settings.max_memory, settings.eviction);
            shard.set_cache_limit(settings.cache_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_applies_the_changeable_options() {
        let engine = Engine::builder().cores(1).storage("memory").open().unwrap();
        let current = || block_on(engine.handle().current_settings()).unwrap();
        let mut config = current();
        assert_eq!(engine.reload(&config), Ok(ReloadReport::default()));
        config.set("max_memory", "64MiB").unwrap();
        config.set("log", "debug").unwrap();
        config.set("idle", "park").unwrap();
        let report = engine.reload(&config).unwrap();
        assert_eq!(report.changed, ["max_memory", "log"]);
        assert_eq!(report.needs_restart, ["idle"]);
        assert_eq!(engine.log_filter(), "debug");
        assert_eq!(current().max_memory, Some(64 << 20));
        engine.shutdown().unwrap();
    }
}
