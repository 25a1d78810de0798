//! The flags, ACL categories and tips of a command, as `COMMAND INFO` reports them.
//!
//! They equal Valkey's, because clients route and retry requests by them. The categories follow from
//! the reported flags, and ACL rules select commands by the reported categories.

use crate::exec::{Command, Flag, KeySearch, Run};

/// Categories that Valkey does not have. They are not reported, but rules may still name them.
const UNLISTED_CATEGORIES: [&str; 2] = ["@server", "@cluster"];

/// The tips, each with the commands that have them. They tell cluster-aware clients to which nodes a
/// command goes, how to combine the replies, and whether the reply is deterministic.
const TIPS: [(&str, &str); 19] = [
    (
        "nondeterministic_output",
        "client|info client|list cluster|getkeysinslot cluster|info cluster|nodes cluster|shards \
         cluster|slots dump hrandfield hscan lastsave object|encoding object|freq object|idletime \
         object|refcount pttl spop srandmember sscan time ttl xadd xautoclaim xclaim \
         xinfo|consumers xpending xtrim zrandmember zscan",
    ),
    (
        "nondeterministic_output_order",
        "command command|docs command|info command|list function|list hgetall hkeys hvals \
         module|list sdiff sinter smembers sunion",
    ),
    (
        "request_policy:all_nodes response_policy:all_succeeded",
        "acl|deluser acl|save acl|setuser client|setinfo client|setname commandlog|reset \
         config|resetstat config|rewrite config|set script|flush script|load slowlog|reset",
    ),
    ("request_policy:all_nodes response_policy:agg_sum", "latency|reset"),
    ("request_policy:all_nodes nondeterministic_output", "commandlog|get slowlog|get"),
    (
        "request_policy:all_nodes response_policy:agg_sum nondeterministic_output",
        "commandlog|len slowlog|len",
    ),
    (
        "nondeterministic_output request_policy:all_nodes response_policy:special",
        "latency|doctor latency|histogram latency|history latency|latest",
    ),
    (
        "request_policy:all_shards response_policy:all_succeeded",
        "flushall flushdb function|delete function|flush function|load function|restore \
         memory|purge ping",
    ),
    ("request_policy:all_shards response_policy:one_succeeded", "function|kill script|kill"),
    ("request_policy:all_shards response_policy:agg_logical_and", "script|exists"),
    ("request_policy:all_shards response_policy:agg_min", "wait waitaof"),
    ("request_policy:all_shards response_policy:agg_sum", "dbsize"),
    ("request_policy:all_shards nondeterministic_output_order", "keys"),
    ("request_policy:all_shards response_policy:special nondeterministic_output", "randomkey"),
    (
        "nondeterministic_output request_policy:all_shards response_policy:special",
        "function|stats info memory|doctor memory|malloc-stats memory|stats",
    ),
    ("request_policy:multi_shard", "mget"),
    ("request_policy:multi_shard response_policy:all_succeeded", "mset msetex"),
    ("request_policy:multi_shard response_policy:agg_sum", "del exists touch unlink"),
    ("nondeterministic_output request_policy:special response_policy:special", "clusterscan scan"),
];

impl Command {
    /// Returns true for the parent of subcommands that has no properties of its own. Valkey treats
    /// `DEBUG` as a single command.
    fn is_bare_container(&self) -> bool {
        matches!(self.run, Run::Container) && !self.name.contains('|') && self.name != "debug"
    }

    /// Returns the flags that clients see.
    pub fn listed_flags(&self) -> Vec<Flag> {
        if self.is_bare_container() {
            return Vec::new();
        }
        let mut flags = self.flags.to_vec();
        if self.is_script() {
            // Whether a script writes depends on the commands that it calls.
            flags.retain(|flag| *flag != Flag::Write);
            flags.extend([Flag::NoScript, Flag::Stale, Flag::SkipMonitor, Flag::NoMandatoryKeys]);
        }
        if self.group == "pubsub" && !matches!(self.run, Run::Container) {
            flags.push(Flag::PubSub);
        }
        // For these commands, clients find the keys with `COMMAND GETKEYS`.
        if self.key_series().iter().any(|series| series.search != KeySearch::None) {
            flags.push(Flag::MovableKeys);
        }
        flags.retain(|flag| flag.name().is_some());
        flags.sort_unstable();
        flags.dedup();
        flags
    }

    /// Returns the ACL categories that clients see.
    pub fn listed_categories(&self) -> Vec<&'static str> {
        let mut categories = self.acl_categories();
        categories.retain(|name| !UNLISTED_CATEGORIES.contains(name));
        categories
    }

    /// Returns all categories by which an ACL rule can select the command.
    pub(crate) fn acl_categories(&self) -> Vec<&'static str> {
        let flags = self.listed_flags();
        let has = |flag| flags.contains(&flag);
        let mut categories = match self.categories {
            _ if self.is_bare_container() => Vec::new(),
            [] if self.name == "pubsub|help" => Vec::new(),
            [] => vec![category_of_group(self.group)],
            categories => categories.to_vec(),
        };
        if has(Flag::Admin) {
            categories.extend(["@admin", "@dangerous"]);
        }
        categories.extend(has(Flag::Blocking).then_some("@blocking"));
        categories.extend(has(Flag::Write).then_some("@write"));
        categories.extend((has(Flag::ReadOnly) && !self.is_script()).then_some("@read"));
        categories.push(if has(Flag::Fast) { "@fast" } else { "@slow" });
        categories
    }

    /// Returns the command tips.
    pub fn tips(&self) -> Vec<&'static str> {
        let is_among = |names: &str| {
            names.contains(self.name) && names.split(' ').any(|name| name == self.name)
        };
        let tips = TIPS.iter().find(|(_, names)| is_among(names));
        tips.map_or_else(Vec::new, |(tips, _)| tips.split(' ').collect())
    }
}

fn category_of_group(group: &str) -> &'static str {
    match group {
        "generic" => "@keyspace",
        "string" => "@string",
        "hash" => "@hash",
        "list" => "@list",
        "set" => "@set",
        "sorted-set" => "@sortedset",
        "geo" => "@geo",
        "stream" => "@stream",
        "hyperloglog" => "@hyperloglog",
        "bitmap" => "@bitmap",
        "connection" => "@connection",
        "pubsub" => "@pubsub",
        "transactions" => "@transaction",
        "scripting" => "@scripting",
        "cluster" => "@cluster",
        _ => "@server",
    }
}
