//! The options of the ports that cluster-aware clients use to reach individual cores.

use super::text::{OptionError, ParseResult, keyword_or, number, or_keyword};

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

impl CorePortsConfig {
    pub(super) fn set(&mut self, name: &str, text: &str) -> ParseResult<()> {
        let port = |text| keyword_or(text, "auto", |text| number(text, 0, u16::MAX));
        match name {
            "core_ports" if text == "off" => (self.is_enabled, self.first) = (false, None),
            "core_ports" => (self.is_enabled, self.first) = (true, port(text)?),
            "core_ports_tls" => self.first_tls = port(text)?,
            "core_ports_max" => {
                self.master_count_max = keyword_or(text, "cores", |text| number(text, 1, 1_024))?;
            }
            _ => return Err(OptionError::Unknown),
        }
        Ok(())
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        Some(match name {
            "core_ports" => or_keyword(self.first, if self.is_enabled { "auto" } else { "off" }),
            "core_ports_tls" => or_keyword(self.first_tls, "auto"),
            "core_ports_max" => or_keyword(self.master_count_max, "cores"),
            _ => return None,
        })
    }
}
