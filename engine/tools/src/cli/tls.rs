//! The certificates with which the subcommands connect to a node.
//!
//! They apply to the whole process, like the password in its environment, so every subcommand that
//! takes the address of a node gets them.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::OnceLock;

use clap::{ArgMatches, Command, Id};
use gridkv_net::tls::{ClientFiles, ClientProblem, Stream};

use super::flag;

/// The first byte of the record with which a TLS server rejects other data.
const ALERT: u8 = 0x15;

static FILES: OnceLock<ClientFiles> = OnceLock::new();

fn is_address(argument: &Id) -> bool {
    argument == "node" || argument == "target"
}

/// Adds the flags to a subcommand if it connects to a node.
pub fn with_flags(command: Command) -> Command {
    if !command.get_arguments().any(|it| is_address(it.get_id())) {
        return command;
    }
    let ca = "uses TLS, and trusts the CA certificates in this file instead of the system's \
              [default: GRIDKV_CLI_CA]";
    let certificate = "uses TLS, and presents this client certificate [default: GRIDKV_CLI_CERT]";
    command.args([
        flag("ca", "FILE", ca),
        flag("cert", "FILE", certificate),
        flag("key", "FILE", "the private key of that certificate [default: GRIDKV_CLI_KEY]"),
    ])
}

/// Reads the flags and the environment. Must be called before the first connection.
pub fn configure(matches: &ArgMatches) -> Result<(), String> {
    if !matches.ids().any(is_address) {
        return Ok(());
    }
    let [ca, certificate, key] = ["ca", "cert", "key"].map(|name| {
        let variable = || std::env::var_os(format!("GRIDKV_CLI_{}", name.to_uppercase()));
        let flag = matches.try_get_one::<String>(name).ok().flatten().map(PathBuf::from);
        flag.or_else(|| variable().filter(|it| !it.is_empty()).map(PathBuf::from))
    });
    if certificate.is_some() != key.is_some() {
        return Err("a client certificate needs both --cert and --key".to_owned());
    }
    FILES.get_or_init(|| ClientFiles { ca, identity: certificate.zip(key) });
    Ok(())
}

/// Returns the files for a connection to a node, or `None` if it does not use TLS. `scheme_has_tls`
/// is `None` for an address without a scheme, which uses TLS if any file was given.
pub fn node_files(scheme_has_tls: Option<bool>) -> Option<ClientFiles> {
    let files = FILES.get().cloned().unwrap_or_default();
    scheme_has_tls.unwrap_or_else(|| files != ClientFiles::default()).then_some(files)
}

/// A TLS stream whose errors include their remedy.
pub(crate) struct Explained(pub(crate) Stream);

fn explain(error: io::Error) -> io::Error {
    let remedy = match ClientProblem::of(&error) {
        None => return error,
        Some(ClientProblem::UnknownServer) => {
            "pass the certificate of its CA with --ca (--source-ca for a source)"
        }
        Some(ClientProblem::ClientRejected) => {
            "pass a client certificate that it trusts with --cert and --key (--source-cert and \
             --source-key for a source)"
        }
        Some(ClientProblem::NotTls) => {
            "this port does not use TLS: start the address with redis://, or http:// for --admin"
        }
    };
    io::Error::new(error.kind(), format!("{error}; {remedy}"))
}

impl Read for Explained {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(explain)
    }
}

impl Write for Explained {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(explain)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush().map_err(explain)
    }
}

/// A stream without TLS, which fails with a remedy if the server expects TLS.
pub(crate) struct Plain {
    stream: TcpStream,
    has_read: bool,
}

impl Plain {
    pub(crate) const fn new(stream: TcpStream) -> Self {
        Self { stream, has_read: false }
    }
}

impl Read for Plain {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.stream.read(buffer)?;
        if len > 0 && !std::mem::replace(&mut self.has_read, true) && buffer[0] == ALERT {
            let text = "this port uses TLS: pass --ca, or start the address with rediss://, or \
                        https:// for --admin";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(len)
    }
}

impl Write for Plain {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
