//! The options of the ports that cluster-aware clients use to reach individual cores.

use super::syntax::{Number, Or, Shared, Syntax as _};

/// The options of the core ports, which `CLUSTER SLOTS` presents as masters and replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorePortsConfig {
    /// Opens core ports on the IP addresses of all TCP listeners.
    pub is_enabled: bool,
    /// The first port without TLS; `None` to derive it from the main port, or 0 for any free ports.
    pub first: Option<u16>,
    /// The first port with TLS, likewise.
    pub first_tls: Option<u16>,
    /// Maximum number of masters that the node presents; `None` for one per core.
    pub master_count_max: Option<usize>,
}

/// The syntax of a first port.
pub(super) const PORT: Or<Number<u16>> = Or("auto", Number(0, u16::MAX));

/// The syntax of `core_ports`, which sets both `is_enabled` and `first`.
pub(super) const CORE_PORTS: Shared<CorePortsConfig> = Shared(
    |ports, text| {
        (ports.is_enabled, ports.first) =
            if text == "off" { (false, None) } else { (true, PORT.parse(text)?) };
        Ok(())
    },
    |ports| match ports.first {
        None if !ports.is_enabled => "off".to_owned(),
        first => PORT.format(&first),
    },
);
