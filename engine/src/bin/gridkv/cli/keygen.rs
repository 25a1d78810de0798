//! `gridkv keygen`: generates a node identity, a node certificate, or a cluster key.
//!
//! ```text
//! gridkv keygen DIR                      generates an identity
//! gridkv keygen DIR --show               prints the existing public key
//! gridkv keygen --new-cluster-key FILE   generates a cluster key
//! gridkv keygen DIR --cluster-key FILE --cluster-name NAME
//!                                        issues a certificate (and an identity if missing)
//! ```
//!
//! An existing key is never overwritten. The printed keys are public, and go into the trust lists
//! of the other nodes.

use std::path::Path;

use clap::{Arg, ArgMatches, Command};
use gridkv::identity_files::{
    certificate_path, create_key, key_path, load_certificate, load_key, load_or_create,
    store_certificate,
};
use gridkv_cluster::identity::{Certificate, Identity, is_cluster_name};

use super::{error_chain, flag, optional, print_line, required, switch};

pub(super) fn command() -> Command {
    let directory = Arg::new("directory").value_name("DIR");
    let key = "issues a certificate for the node, signed with this cluster key";
    let name = "the name of the cluster that the certificate is valid for";
    let show = "prints the public key of the existing identity";
    let new_key = "generates a key that signs node certificates; do not store it on the nodes";
    let node_flags = ["directory", "cluster-key", "cluster-name", "show"];
    Command::new("keygen")
        .about("generates a node identity, a node certificate, or a cluster key")
        .arg(directory.help("the node's data directory").required_unless_present("new-cluster-key"))
        .arg(flag("cluster-key", "FILE", key).requires("cluster-name"))
        .arg(flag("cluster-name", "NAME", name).requires("cluster-key"))
        .arg(switch("show", show).conflicts_with_all(["cluster-key", "cluster-name"]))
        .arg(flag("new-cluster-key", "FILE", new_key).conflicts_with_all(node_flags))
}

pub(super) fn run(matches: &ArgMatches) -> Result<(), String> {
    let value = |name: &str| optional(matches, name);
    let lines = if let Some(file) = value("new-cluster-key") {
        generate_cluster_key(Path::new(file))?
    } else {
        let directory = Path::new(required(matches, "directory"));
        match value("cluster-key").zip(value("cluster-name")) {
            Some((file, name)) => issue_certificate(directory, Path::new(file), name)?,
            None if matches.get_flag("show") => show(directory)?,
            None => generate_identity(directory)?,
        }
    };
    print_line(&lines.join("\n"));
    Ok(())
}

fn generate_identity(directory: &Path) -> Result<Vec<String>, String> {
    let identity = create_key(&key_path(directory)).map_err(|error| error_chain(&error))?;
    Ok(describe_identity(&identity))
}

fn show(directory: &Path) -> Result<Vec<String>, String> {
    let identity = load_existing_key(&key_path(directory))?;
    let mut lines = describe_identity(&identity);
    if load_certificate(directory).map_err(|error| error_chain(&error))?.is_some() {
        lines.push(format!("certificate {}", certificate_path(directory).display()));
    }
    Ok(lines)
}

fn issue_certificate(directory: &Path, file: &Path, name: &str) -> Result<Vec<String>, String> {
    if !is_cluster_name(name) {
        return Err(format!(
            "invalid cluster name {name:?}: expected 1 to 64 visible ASCII characters"
        ));
    }
    let cluster_key = load_existing_key(file)?;
    let identity = load_or_create(directory).map_err(|error| error_chain(&error))?;
    if identity.id() == cluster_key.id() {
        return Err(format!("{} is the node's own key, not a cluster key", file.display()));
    }
    let certificate = Certificate::issue(&cluster_key, identity.public(), name);
    store_certificate(directory, &certificate).map_err(|error| error_chain(&error))?;
    let mut lines = describe_identity(&identity);
    lines.push(format!("certificate {}", certificate_path(directory).display()));
    lines.push(format!("cluster key {}", cluster_key.public()));
    Ok(lines)
}

fn generate_cluster_key(file: &Path) -> Result<Vec<String>, String> {
    let key = create_key(file).map_err(|error| error_chain(&error))?;
    Ok(vec![format!("cluster key {}", key.public())])
}

fn load_existing_key(file: &Path) -> Result<Identity, String> {
    let key = load_key(file).map_err(|error| error_chain(&error))?;
    key.ok_or_else(|| format!("{} does not exist; create it with `gridkv keygen`", file.display()))
}

fn describe_identity(identity: &Identity) -> Vec<String> {
    vec![format!("public key {}", identity.public()), format!("id {}", identity.id())]
}
