//! Which nodes this one trusts, from its options.
//!
//! | given | how nodes prove that they belong to the cluster |
//! |---|---|
//! | `cluster_key` | by a certificate that an operator has made with that key |
//! | `trusted_keys` | by their own keys, which are listed |
//! | `cluster_secret`, else `password` | by a certificate that each makes for itself with a key derived from the secret |
//! | none of these | not at all |

use std::collections::BTreeSet;
use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::identity::{
    Certificate, Identity, Local, PublicKey, Security, Trust, cluster_key,
};
use gridkv_cluster::model::MemberId;

use super::control::{Control, ControlContext};
use super::host::PeerHost;
use super::identity_files;
use super::start::ClusterNode;
use crate::api::handle::Handle;
use crate::config::{ClusterConfig, ClusterSecurity, Config};
use crate::error::{OpenError, wrong};
use crate::runtime::executor::Urgency;
use crate::runtime::node::Node;

/// Introduces the path of a file with the secret.
const FILE_PREFIX: &str = "file:";

/// Most secrets at a time. Each takes some 20 ms when the node starts.
const SECRET_COUNT_MAX: usize = 4;

/// Shortest time in which members prove that they know a secret that still counts.
const PROOF_TIME_MIN: Duration = Duration::from_secs(5);

/// Whom a node trusts that starts with this configuration.
///
/// # Errors
///
/// [`OpenError`], which names the option. One reason is a cluster's port that is open to other machines, while clients
/// need a password.
pub(super) fn security(
    config: &Config,
    identity: &Identity,
    directory: &Path,
) -> Result<Security, OpenError> {
    let options = &config.cluster;
    let is_open = options.address.is_some_and(|address| !address.ip().is_loopback());
    if options.security == ClusterSecurity::Off {
        if is_open {
            tracing::warn!(
                "cluster_security is off: every host that reaches the cluster's address can read and change all keys"
            );
        }
        return Ok(Security::Off);
    }
    let key = |text: &String| {
        text.parse::<PublicKey>().map_err(|error| wrong("trusted_keys", &error.to_string()))
    };
    if !options.cluster_key.is_empty() {
        let keys = vec![key(&options.cluster_key)?];
        let certificate = identity_files::load_certificate(directory)
            .map_err(|error| wrong("cluster_key", &error.to_string()))?;
        let missing = "this node's key is not certified: gridkv keygen DIR --cluster-key FILE";
        let certificate = certificate.ok_or_else(|| wrong("cluster_key", missing))?;
        return Ok(Security::Sign(Trust::ClusterKeys { keys, certificate }));
    }
    if !options.trusted_keys.is_empty() {
        let keys = options.trusted_keys.iter().map(key).collect::<Result<Vec<_>, _>>()?;
        return Ok(Security::Sign(Trust::Keys(keys)));
    }
    let secret = match options.secret.as_str() {
        "" => config.password.clone(),
        text => text.to_owned(),
    };
    if !secret.is_empty() {
        // A password may have blanks.
        let secrets = if options.secret.is_empty() {
            vec![secret]
        } else {
            secrets(&secret).map_err(|problem| wrong("cluster_secret", &problem))?
        };
        return Ok(sharing(&secrets, identity, &options.name));
    }
    if options.security != ClusterSecurity::Auto {
        let problem = "sign and tls need `cluster_secret`, `trusted_keys` or `cluster_key`";
        return Err(wrong("cluster_security", problem));
    }
    if is_open && config.acl_file.is_some() {
        let problem = "is needed: clients have to log in, but every host that reaches the cluster's address could \
                       read and change all keys. `cluster_security = off` allows that";
        return Err(wrong("cluster_secret", problem));
    }
    if is_open {
        tracing::warn!(
            "every host that reaches the cluster's address can read and change all keys: see cluster_secret"
        );
    }
    Ok(Security::Off)
}

/// The secrets in the text of the option: one or more, separated by blanks or line ends, or those in a file.
fn secrets(text: &str) -> Result<Vec<String>, String> {
    let text = match text.strip_prefix(FILE_PREFIX) {
        Some(path) => identity_files::load_secret(Path::new(path)).map_err(|error| {
            let cause = error.source().map_or_else(String::new, |cause| format!(": {cause}"));
            format!("{error}{cause}")
        })?,
        None => text.to_owned(),
    };
    let secrets: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
    match secrets.len() {
        0 => Err("the file has no secret".to_owned()),
        1..=SECRET_COUNT_MAX => Ok(secrets),
        _ => Err(format!(
            "there are at most {SECRET_COUNT_MAX} secrets: the one in use, and others that replace it"
        )),
    }
}

/// Trust in all nodes that know one of the secrets. This one proves that it knows the first.
fn sharing(secrets: &[String], identity: &Identity, cluster: &str) -> Security {
    let keys: Vec<Identity> = secrets.iter().map(|secret| cluster_key(secret, cluster)).collect();
    let certificate = Certificate::issue(&keys[0], identity.public(), cluster);
    let keys = keys.iter().map(Identity::public).collect();
    Security::Sign(Trust::ClusterKeys { keys, certificate })
}

/// A node's own settings, with the trusted keys or the secrets of these options. A secret's file is read again, and its
/// key derived, by a thread of their own: neither holds up a core.
///
/// # Errors
///
/// The reason why they are refused.
pub(crate) async fn trusting(
    node: &Arc<Node>,
    options: &ClusterConfig,
) -> Result<Arc<Local>, String> {
    let (sender, trusting) = oneshot::async_channel();
    let (node, options) = (Arc::clone(node), options.clone());
    let derive = move || {
        let cluster = node.cluster_node().ok_or_else(|| "this node is in no cluster".to_owned());
        // Nobody waits for it when the client is gone.
        let _ = sender.send(cluster.and_then(|cluster| cluster.trusting(&options)));
    };
    let thread = std::thread::Builder::new().name("gridkv-trust".to_owned()).spawn(derive);
    thread.map_err(|error| error.to_string())?;
    trusting.await.map_err(|error| error.to_string())?
}

impl ClusterNode {
    /// Whether nodes prove by the password of clients that they belong to the cluster.
    pub(crate) fn shares_password(&self, options: &ClusterConfig) -> bool {
        let is_certified =
            matches!(self.local().security, Security::Sign(Trust::ClusterKeys { .. }));
        is_certified && options.secret.is_empty() && options.cluster_key.is_empty()
    }

    fn trusting(&self, options: &ClusterConfig) -> Result<Arc<Local>, String> {
        let local = self.local();
        let is_listing = matches!(local.security, Security::Sign(Trust::Keys(_)));
        let is_certified = !options.cluster_key.is_empty();
        if is_listing != options.secret.is_empty() || is_certified || !local.security.is_signing() {
            return Err(
                "the node was started with another proof of who belongs to the cluster, or none"
                    .to_owned(),
            );
        }
        let security = if is_listing {
            let keys = options.trusted_keys.iter().map(|key| key.parse::<PublicKey>());
            let keys = keys.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
            if keys.is_empty() {
                return Err("a node that trusts nobody is alone".to_owned());
            }
            Security::Sign(Trust::Keys(keys))
        } else {
            let secrets = secrets(&options.secret)?;
            tracing::info!(
                count = secrets.len(),
                "nodes are trusted that know one of these secrets"
            );
            sharing(&secrets, &local.identity, &local.cluster)
        };
        Ok(Arc::new(Local { security, ..Local::clone(local) }))
    }
}

impl PeerHost {
    /// Trusts other keys from now on.
    pub(crate) fn trust(&mut self, local: &Arc<Local>) {
        let now = self.state().instant();
        let probe_interval = self.state().node.config.cluster.probe_interval;
        let Some(cluster) = self.peer_parts().1 else { return };
        cluster.links.trust(local);
        let Some(control) = &mut cluster.control else { return };
        let before = std::mem::replace(&mut control.local, Arc::clone(local));
        if local.security.is_without_a_key_of(&before.security) {
            control.seal.ask_for_certificates();
            // In this time each member probes each other one twice.
            let members = control.member.state().map_or(0, |state| state.topology.members.len());
            let rounds = probe_interval * u32::try_from(2 * members).expect("members are bounded");
            control.prove_until = Some(now + rounds.max(PROOF_TIME_MIN));
        }
    }
}

impl Control {
    /// Ends the links of peers that have not proven in time that they know a secret that still counts. Members do so
    /// with their datagrams, so that their links, and the requests on them, go on.
    pub(super) fn end_unproven(&mut self, context: &ControlContext<'_>) {
        if self.prove_until.is_none_or(|at| context.now.at < at) {
            return;
        }
        self.prove_until = None;
        let proven: Arc<BTreeSet<MemberId>> = Arc::new(self.seal.certified().collect());
        let handle = Handle::of_command(context.node);
        context.tasks.spawn_quietly(Urgency::Background, async move {
            let end = move |host: &mut PeerHost| {
                if let Some(cluster) = host.peer_parts().1 {
                    cluster.links.keep_only(&proven);
                }
            };
            // Fails only for a core that has stopped, and its links with it.
            let _ = handle.on_all_cores(end).await;
        });
    }
}
