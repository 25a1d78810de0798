//! Maps command names to their handlers, for the commands that need a connection, a task or the
//! node.

use gridkv_core::commands::table;
use gridkv_core::exec::{Command, Run};

use super::Handler::{self, Session};
use super::cluster::{self, sentinel};
use super::keys::{flush, log_scan, scan, sync};
use super::reports::{info, keys, latency, memory};
use super::{
    acl, clients, docs, functions, node, persistence, pubsub, scripts, session, transactions,
};
use crate::runtime::executor::Priority;
use crate::server::session::wait::count_at_once;

/// Creates the handler for an `async fn`. `Background` priority is for commands whose cost grows
/// with the size of the store or with the product of their values' sizes.
macro_rules! task {
    ($run:path) => {
        task!($run, Client)
    };
    ($run:path, $priority:ident) => {
        Handler::Task(|call| Box::pin($run(call)), Priority::$priority)
    };
}

macro_rules! shared {
    ($local:path, $in_cluster:path) => {
        Handler::Shared($local, |call| Box::pin($in_cluster(call)))
    };
}

const BY_NAME: &[(&str, Handler)] = &[
    ("acl|cat", Session(acl::categories)),
    ("acl|deluser", shared!(acl::delete_user, acl::delete_user_in_cluster)),
    ("acl|dryrun", Session(acl::dry_run)),
    ("acl|genpass", Session(acl::generate_password)),
    ("acl|getuser", Session(acl::get_user)),
    ("acl|list", Session(acl::list)),
    ("acl|load", task!(acl::load)),
    ("acl|log", Session(acl::log)),
    ("acl|save", task!(acl::save)),
    ("acl|setuser", shared!(acl::set_user, acl::set_user_in_cluster)),
    ("acl|users", Session(acl::user_names)),
    ("acl|whoami", Session(acl::who_am_i)),
    ("asking", Session(cluster::ignore_routing_hint)),
    ("auth", Session(session::auth)),
    ("bgsave", task!(persistence::background_save)),
    ("client|caching", Session(pubsub::caching)),
    ("client|getname", Session(session::client_name)),
    ("client|getredir", Session(pubsub::get_redirect)),
    ("client|id", Session(session::client_id)),
    ("client|info", Session(session::client_info)),
    ("client|kill", task!(clients::kill)),
    ("client|list", task!(clients::list)),
    ("client|no-evict", Session(session::set_no_evict)),
    ("client|no-touch", Session(session::set_no_touch)),
    ("client|pause", task!(clients::pause_or_unpause)),
    ("client|reply", Session(session::set_reply_mode)),
    ("client|setinfo", Session(session::set_client_info)),
    ("client|setname", Session(session::set_client_name)),
    ("client|tracking", task!(pubsub::tracking)),
    ("client|trackinginfo", Session(pubsub::tracking_info)),
    ("client|unblock", task!(clients::unblock)),
    ("client|unpause", task!(clients::pause_or_unpause)),
    ("clusterscan", task!(scan::list_keys, Background)),
    ("cluster|countkeysinslot", task!(cluster::count_keys_in_slot, Background)),
    ("cluster|getkeysinslot", task!(cluster::keys_in_slot, Background)),
    ("cluster|info", task!(cluster::info)),
    ("cluster|keyslot", Session(cluster::key_slot)),
    ("cluster|myid", task!(cluster::my_id)),
    ("cluster|nodes", task!(cluster::nodes)),
    ("cluster|shards", task!(cluster::shards)),
    ("cluster|slots", task!(cluster::slots)),
    ("command", Session(docs::command)),
    ("commandlog|get", task!(latency::commandlog_get)),
    ("commandlog|len", task!(latency::log_len)),
    ("commandlog|reset", task!(latency::log_reset)),
    ("command|count", Session(docs::command_count)),
    ("command|docs", Session(docs::command_docs)),
    ("command|getkeys", Session(docs::command_get_keys)),
    ("command|getkeysandflags", Session(docs::command_get_keys_and_flags)),
    ("command|info", Session(docs::command_info)),
    ("command|list", Session(docs::command_list)),
    ("config|get", Session(session::config_get)),
    ("config|resetstat", task!(node::config_reset_stat)),
    ("config|rewrite", task!(node::config_rewrite)),
    ("config|set", task!(node::config_set)),
    ("dbsize", task!(scan::db_size)),
    ("debug|error", Session(node::debug_error)),
    ("debug|panic", Session(node::debug_panic)),
    ("debug|sleep", task!(node::debug_sleep)),
    ("discard", Session(transactions::discard)),
    ("echo", Session(session::echo)),
    ("flushall", task!(flush::flush_all)),
    ("flushdb", task!(flush::flush_database)),
    ("function|delete", task!(functions::delete)),
    ("function|dump", task!(functions::dump)),
    ("function|flush", task!(functions::flush)),
    ("function|kill", task!(scripts::kill)),
    ("function|list", task!(functions::list)),
    ("function|load", task!(functions::load)),
    ("function|restore", task!(functions::restore)),
    ("function|stats", Session(functions::stats)),
    ("gridkv|bigkeys", task!(keys::big_keys_command)),
    ("gridkv|consistency", Session(cluster::consistency)),
    ("gridkv|delsnapshot", task!(persistence::remove_snapshot)),
    ("gridkv|logscan", task!(log_scan::log_scan, Background)),
    ("gridkv|hotkeys", task!(keys::hot_keys_command)),
    ("gridkv|scope", Session(cluster::scope)),
    ("gridkv|snapshot", task!(persistence::snapshot)),
    ("gridkv|snapshots", task!(persistence::list_snapshots)),
    ("hello", Session(session::hello)),
    ("info", task!(info::info)),
    ("keys", task!(scan::list_keys, Background)),
    ("lastsave", task!(persistence::last_save)),
    ("latency|doctor", task!(latency::doctor)),
    ("latency|histogram", task!(latency::histogram)),
    ("latency|history", task!(latency::history)),
    ("latency|latest", task!(latency::latest)),
    ("latency|reset", task!(latency::reset)),
    ("memory|doctor", task!(memory::doctor)),
    ("memory|malloc-stats", task!(memory::allocator_stats)),
    ("memory|purge", task!(memory::purge)),
    ("memory|stats", task!(memory::stats)),
    ("module|list", Session(session::empty_list)),
    ("monitor", Session(session::monitor)),
    ("multi", Session(transactions::multi)),
    ("ping", Session(session::ping)),
    ("psync", Session(sync::psync)),
    ("pubsub|channels", Session(pubsub::channels)),
    ("pubsub|numpat", Session(pubsub::pattern_count)),
    ("pubsub|numsub", Session(pubsub::subscriber_counts)),
    ("pubsub|shardchannels", Session(pubsub::channels)),
    ("pubsub|shardnumsub", Session(pubsub::subscriber_counts)),
    ("quit", Session(session::quit)),
    ("randomkey", task!(scan::random_key)),
    ("readonly", Session(cluster::ignore_routing_hint)),
    ("readwrite", Session(cluster::ignore_routing_hint)),
    ("replconf", Session(sync::replconf)),
    ("reset", Session(session::reset)),
    ("role", Session(sentinel::role)),
    ("save", task!(persistence::save)),
    ("scan", task!(scan::list_keys)),
    ("script|exists", Session(scripts::exists)),
    ("script|flush", shared!(scripts::flush, scripts::flush_in_cluster)),
    ("script|kill", task!(scripts::kill)),
    ("script|load", shared!(scripts::load, scripts::load_in_cluster)),
    ("script|show", Session(scripts::show)),
    ("select", Session(session::select)),
    ("sentinel|get-master-addr-by-name", Session(sentinel::master_address)),
    ("sentinel|master", Session(sentinel::masters)),
    ("sentinel|masters", Session(sentinel::masters)),
    ("sentinel|replicas", Session(sentinel::other_nodes)),
    ("sentinel|sentinels", Session(sentinel::other_nodes)),
    ("sentinel|slaves", Session(sentinel::other_nodes)),
    ("shutdown", task!(node::shutdown)),
    ("slowlog|get", task!(latency::slowlog_get)),
    ("slowlog|len", task!(latency::log_len)),
    ("slowlog|reset", task!(latency::log_reset)),
    ("sync", task!(sync::sync, Background)),
    ("time", Session(session::time)),
    ("unwatch", Session(transactions::unwatch)),
    ("wait", Session(count_at_once)),
    ("waitaof", Session(count_at_once)),
    ("watch", task!(transactions::watch)),
];

/// Returns the handlers, indexed like the command table.
pub(crate) fn by_table_index() -> Vec<Option<Handler>> {
    let handler_for = |command: &Command| match command.run {
        Run::Container => Some(Session(docs::container_help)),
        _ => BY_NAME.iter().find(|(name, _)| *name == command.name).map(|(_, handler)| *handler),
    };
    table::all().iter().map(handler_for).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handlers_match_the_table() {
        for (command, handler) in table::all().iter().zip(by_table_index()) {
            let is_expected = match command.run {
                Run::Container | Run::Session => {
                    matches!(handler, Some(Session(_) | Handler::Shared(..)))
                }
                Run::Task => matches!(handler, Some(Handler::Task(..))),
                _ => handler.is_none(),
            };
            assert!(is_expected, "{command:?}");
        }
        assert!(BY_NAME.iter().all(|(name, _)| table::all().iter().any(|it| it.name == *name)));
    }
}
