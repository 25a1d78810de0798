//! TLS for clients and peers. Without the feature `tls`, its types are uninhabited and its options
//! are rejected.

#[cfg_attr(not(feature = "tls"), path = "disabled.rs")]
mod enabled;

pub(crate) use self::enabled::{
    Identity, NodeTls, TlsConnection, load_identity, peer_config, stream_user_names, user_names,
};
