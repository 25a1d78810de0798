//! Redis commands that GridKV does not support, listed so that error replies and the manual can
//! name the missing feature.

/// Unsupported data types and their commands.
const DATA_TYPES: [(&str, &str); 2] = [
    (
        "arrays",
        "ARCOUNT ARDEL ARDELRANGE ARGET ARGETRANGE ARGREP ARINFO ARINSERT ARLASTITEMS ARLEN ARMGET \
         ARMSET ARNEXT AROP ARRING ARSCAN ARSEEK ARSET",
    ),
    (
        "vector sets",
        "VADD VCARD VDIM VEMB VGETATTR VINFO VISMEMBER VLINKS VRANDMEMBER VRANGE VREM VSETATTR \
         VSIM",
    ),
];

/// Returns the unsupported data type that the Redis command `name` operates on, if any.
pub fn data_type_of(name: &str) -> Option<&'static str> {
    let contains_name = |names: &str| names.split(' ').any(|it| it.eq_ignore_ascii_case(name));
    DATA_TYPES.iter().find(|(_, names)| contains_name(names)).map(|(data_type, _)| *data_type)
}

/// The remaining commands of Redis 8 and Valkey 9, by purpose. A container stands for all its
/// subcommands.
const OTHER_COMMANDS: [(&str, &str); 6] = [
    (
        "replication and failover, which are automatic",
        "client|capa client|import-source failover replicaof slaveof",
    ),
    (
        "administration of Redis Cluster; see `gridkv --help`",
        "cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|cancelslotmigrations \
         cluster|count-failure-reports cluster|delslots cluster|delslotsrange cluster|failover \
         cluster|flushslot cluster|flushslots cluster|forget cluster|getslotmigrations \
         cluster|links cluster|meet cluster|migrateslots cluster|migration cluster|myshardid \
         cluster|replicas cluster|replicate cluster|reset cluster|saveconfig \
         cluster|set-config-epoch cluster|setslot cluster|slaves cluster|slot-stats \
         cluster|syncslots migrate restore-asking trimslots",
    ),
    ("loading modules", "module|load module|loadex module|unload"),
    ("idempotent producers and negative acknowledgements of streams", "xcfgset xidmprecord xnack"),
    ("diagnosis", "hotkeys latency|graph pfdebug pfselftest script|debug"),
    ("other", "bgrewriteaof lolwut swapdb"),
];

/// The ACL categories that only Redis 8 and its modules have.
const CATEGORIES: [&str; 9] =
    ["@array", "@bloom", "@cms", "@cuckoo", "@json", "@search", "@tdigest", "@timeseries", "@topk"];

/// The command prefixes (before the dot) of the modules bundled with Redis 8.
const MODULES: [&str; 8] = ["bf", "cf", "cms", "ft", "json", "tdigest", "topk", "ts"];

/// Returns each missing feature with the lowercase names of its commands, for the manual. A name
/// that ends in `.*` stands for all commands of a module.
pub fn by_feature() -> Vec<(&'static str, Vec<String>)> {
    let listed = DATA_TYPES.iter().chain(&OTHER_COMMANDS);
    let listed = listed
        .map(|(feature, names)| (*feature, names.split(' ').map(str::to_lowercase).collect()));
    listed.chain([("modules of Redis 8", MODULES.map(|it| format!("{it}.*")).into())]).collect()
}

/// Returns true if the command belongs to a module bundled with Redis 8. `name` must be lowercase.
pub fn is_module_command(name: &str) -> bool {
    name.split_once('.').is_some_and(|(module, _)| MODULES.contains(&module))
}

/// Returns true if an ACL rule names a command or category that exists only in Redis or Valkey.
/// `name` must be lowercase.
pub(crate) fn is_unsupported(name: &str) -> bool {
    let (container, _) = name.split_once('|').unwrap_or((name, ""));
    let is_well_formed =
        name.bytes().all(|it| it.is_ascii_alphanumeric() || b"@|._-".contains(&it));
    let is_known = data_type_of(container).is_some()
        || OTHER_COMMANDS
            .iter()
            .flat_map(|it| it.1.split(' '))
            .any(|it| it == name || it == container)
        || CATEGORIES.contains(&name)
        || is_module_command(name);
    is_well_formed && is_known
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::table::all;

    #[test]
    fn families_contain_only_unsupported_commands() {
        assert_eq!(data_type_of("vadd"), Some("vector sets"));
        assert_eq!(data_type_of("ARGET"), Some("arrays"));
        assert_eq!(data_type_of("FOO"), None);
        let supported = all().iter().map(|command| command.name);
        let misclassified: Vec<&str> = supported.filter(|name| is_unsupported(name)).collect();
        assert_eq!(misclassified, [""; 0]);
    }
}
