//! Node authentication, derived from the configuration.
//!
//! | option | how nodes authenticate |
//! |---|---|
//! | `cluster_key` | with a certificate that an operator has signed with that key |
//! | `trusted_keys` | with their own keys, which must be in the list |
//! | `cluster_secret`, else `password` | with a certificate signed by a key derived from it |
//! | none of these | no authentication |

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::identity::{
    Certificate, Credentials, Identity, PublicKey, Security, Trust, cluster_key,
};
use gridkv_cluster::model::MemberId;
use gridkv_core::error::error_chain;

use crate::api::handle::Handle;
use crate::config::{ClusterConfig, ClusterSecurity, Config};
use crate::error::{OpenError, invalid_option};
use crate::peers::control::{Control, ControlContext};
use crate::peers::host::PeerHost;
use crate::peers::start::ClusterNode;
use crate::runtime::executor::Priority;
use crate::runtime::identity_files;
use crate::runtime::node::Node;

/// Prefix of a secret that is read from a file.
const FILE_PREFIX: &str = "file:";

/// Maximum number of secrets. Deriving the key of each takes about 20 ms at startup.
const SECRET_COUNT_MAX: usize = 4;

/// Minimum time that members get to prove knowledge of a currently valid secret.
const PROOF_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Builds the node's authentication settings from its configuration. Fails if clients must
/// authenticate but the cluster port would be open to other machines.
pub(crate) fn load_security(
    config: &Config,
    identity: &Identity,
    directory: &Path,
) -> Result<Security, OpenError> {
    let options = &config.cluster;
    let is_exposed = options.address.is_some_and(|address| !address.ip().is_loopback());
    if options.security == ClusterSecurity::Off {
        if is_exposed {
            tracing::warn!(
                "cluster_security is off: any host that can reach the cluster address can read and \
                 modify all keys"
            );
        }
        return Ok(Security::Off);
    }
    let parse_key = |text: &String| {
        text.parse::<PublicKey>()
            .map_err(|error| invalid_option("trusted_keys", &error.to_string()))
    };
    if !options.cluster_key.is_empty() {
        let keys = vec![parse_key(&options.cluster_key)?];
        let certificate = identity_files::load_certificate(directory)
            .map_err(|error| invalid_option("cluster_key", &error.to_string()))?;
        let missing = "this node has no certificate; run gridkv keygen DIR --cluster-key FILE";
        let certificate = certificate.ok_or_else(|| invalid_option("cluster_key", missing))?;
        return Ok(Security::Sign(Trust::ClusterKeys { keys, certificate }));
    }
    if !options.trusted_keys.is_empty() {
        let keys = options.trusted_keys.iter().map(parse_key).collect::<Result<Vec<_>, _>>()?;
        return Ok(Security::Sign(Trust::Keys(keys)));
    }
    if !options.secret.is_empty() {
        let secrets = parse_secrets(&options.secret)
            .map_err(|problem| invalid_option("cluster_secret", &problem))?;
        return Ok(shared_secret_security(&secrets, identity, &options.name));
    }
    if !config.password.is_empty() {
        // A password may contain whitespace, so it is not split.
        let secrets = std::slice::from_ref(&config.password);
        return Ok(shared_secret_security(secrets, identity, &options.name));
    }
    if options.security != ClusterSecurity::Auto {
        let problem = "sign and tls need `cluster_secret`, `trusted_keys` or `cluster_key`";
        return Err(invalid_option("cluster_security", problem));
    }
    if is_exposed && config.acl_file.is_some() {
        let problem = "is required: clients must authenticate, but any host that can reach the \
                       cluster address could read and modify all keys. Set `cluster_security = \
                       off` to allow this";
        return Err(invalid_option("cluster_secret", problem));
    }
    if is_exposed {
        tracing::warn!(
            "any host that can reach the cluster address can read and modify all keys; see \
             cluster_secret"
        );
    }
    Ok(Security::Off)
}

/// Parses the `cluster_secret` option: one or more secrets separated by whitespace, inline or in a
/// file.
fn parse_secrets(text: &str) -> Result<Vec<String>, String> {
    let text = match text.strip_prefix(FILE_PREFIX) {
        Some(path) => {
            identity_files::load_secret(Path::new(path)).map_err(|error| error_chain(&error))?
        }
        None => text.to_owned(),
    };
    let secrets: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
    match secrets.len() {
        0 => Err("the file contains no secret".to_owned()),
        1..=SECRET_COUNT_MAX => Ok(secrets),
        _ => Err(format!(
            "at most {SECRET_COUNT_MAX} secrets are allowed: the current one and its replacements"
        )),
    }
}

/// Trusts every node that knows one of the secrets, which must not be empty. This node
/// authenticates with the first.
fn shared_secret_security(secrets: &[String], identity: &Identity, cluster: &str) -> Security {
    let keys: Vec<Identity> = secrets.iter().map(|secret| cluster_key(secret, cluster)).collect();
    let certificate = Certificate::issue(&keys[0], identity.public(), cluster);
    let keys = keys.iter().map(Identity::public).collect();
    Security::Sign(Trust::ClusterKeys { keys, certificate })
}

/// Returns the node's authentication settings with the trusted keys or secrets of `options`. The
/// secret file is reread and the keys are derived on a separate thread, so that no core blocks.
pub(crate) async fn reload_trust(
    node: &Arc<Node>,
    options: &ClusterConfig,
) -> Result<Arc<Credentials>, String> {
    let (sender, receiver) = oneshot::async_channel();
    let (node, options) = (Arc::clone(node), options.clone());
    let derive = move || {
        let cluster =
            node.cluster_node().ok_or_else(|| "this node is not part of a cluster".to_owned());
        // The receiver is gone if the client has disconnected.
        let _ = sender.send(cluster.and_then(|cluster| cluster.reload_trust(&options)));
    };
    let thread = std::thread::Builder::new().name("gridkv-trust".to_owned()).spawn(derive);
    thread.map_err(|error| error.to_string())?;
    receiver.await.map_err(|error| error.to_string())?
}

impl ClusterNode {
    /// Returns true if nodes authenticate with the client password.
    pub(crate) fn uses_client_password(&self, options: &ClusterConfig) -> bool {
        let is_certified =
            matches!(self.credentials().security, Security::Sign(Trust::ClusterKeys { .. }));
        is_certified && options.secret.is_empty() && options.cluster_key.is_empty()
    }

    /// Builds new authentication settings. The keys and secrets can change, but not the method.
    fn reload_trust(&self, options: &ClusterConfig) -> Result<Arc<Credentials>, String> {
        let local = self.credentials();
        let uses_key_list = matches!(local.security, Security::Sign(Trust::Keys(_)));
        let is_same_method = uses_key_list == options.secret.is_empty();
        if !local.security.is_signing() || !is_same_method || !options.cluster_key.is_empty() {
            let problem = "the node was started with a different authentication method, or none";
            return Err(problem.to_owned());
        }
        let security = if uses_key_list {
            let keys = options.trusted_keys.iter().map(|key| key.parse::<PublicKey>());
            let keys = keys.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
            if keys.is_empty() {
                return Err("at least one trusted key is required".to_owned());
            }
            Security::Sign(Trust::Keys(keys))
        } else {
            let secrets = parse_secrets(&options.secret)?;
            tracing::info!(count = secrets.len(), "reloaded the cluster secrets");
            shared_secret_security(&secrets, &local.identity, &local.cluster)
        };
        Ok(Arc::new(Credentials { security, ..Credentials::clone(local) }))
    }
}

impl PeerHost {
    /// Replaces the trusted keys.
    pub(crate) fn set_trust(&mut self, credentials: &Arc<Credentials>) {
        let now = self.state().instant();
        let probe_interval = self.state().node.config.cluster.probe_interval;
        let Some(cluster) = self.peer_parts().1 else { return };
        cluster.links.set_trust(credentials);
        let Some(control) = &mut cluster.control else { return };
        let previous = std::mem::replace(&mut control.credentials, Arc::clone(credentials));
        if credentials.security.has_dropped_key_from(&previous.security) {
            control.datagram_auth.invalidate_certificates();
            // Allow enough time for each member to probe every other member twice.
            let members = control.member.state().map_or(0, |state| state.topology.members.len());
            let timeout = probe_interval * u32::try_from(2 * members).expect("members are bounded");
            control.proof_deadline = Some(now + timeout.max(PROOF_TIMEOUT_MIN));
        }
    }
}

impl Control {
    /// Closes the links of peers that have not proven knowledge of a currently valid secret in
    /// time. Members prove it in their datagrams, so their links and the requests on them are not
    /// interrupted.
    pub(crate) fn close_unproven_links(&mut self, context: &ControlContext<'_>) {
        if self.proof_deadline.take_if(|at| *at <= context.now.at).is_none() {
            return;
        }
        let proven: Arc<BTreeSet<MemberId>> = Arc::new(self.datagram_auth.certified().collect());
        let handle = Handle::for_command(context.node);
        context.tasks.spawn_detached(Priority::Background, async move {
            let close_links = move |host: &mut PeerHost| {
                if let Some(cluster) = host.peer_parts().1 {
                    cluster.links.retain_peers(&proven);
                }
            };
            // This fails only if a core has stopped, which closes its links anyway.
            let _ = handle.caller().on_all_cores(close_links).await;
        });
    }
}
