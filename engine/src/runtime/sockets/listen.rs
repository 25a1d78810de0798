//! Sockets that listen.

use std::fs::Permissions;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::Mode;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use crate::config::{ClientAddress, Config};
use crate::error::OpenError;

/// Clients that may wait until they are accepted.
const BACKLOG: i32 = 4_096;

/// An address at which the node's clients connect, with the port that was chosen.
#[derive(Clone, Debug)]
pub(crate) struct ClientListener {
    pub(crate) address: ClientAddress,
    /// Whether its clients use TLS.
    pub(crate) is_secure: bool,
}

/// The sockets at which the node's clients connect.
pub(crate) struct Listeners {
    pub(crate) sockets: Vec<OwnedFd>,
    pub(crate) files: Vec<SocketFile>,
}

impl Listeners {
    /// Listens at all addresses for clients. `secure` is the socket for those that use TLS, and its address.
    ///
    /// # Errors
    ///
    /// [`OpenError`] names the address that cannot be used.
    pub(crate) fn open(
        config: &Config,
        secure: Option<(SocketAddr, OwnedFd)>,
    ) -> Result<(Vec<ClientListener>, Self), OpenError> {
        let mut all = Self { sockets: Vec::new(), files: Vec::new() };
        let mut client_listeners = Vec::new();
        for address in &config.listen {
            let (address, socket, file) = listen_for_clients(address, config.socket_mode)?;
            client_listeners.push(ClientListener { address, is_secure: false });
            all.sockets.push(socket);
            all.files.extend(file);
        }
        if let Some((address, socket)) = secure {
            client_listeners.push(ClientListener { address: address.into(), is_secure: true });
            all.sockets.push(socket);
        }
        Ok((client_listeners, all))
    }
}

/// A listening socket that owns its address exclusively.
///
/// One socket serves all cores, each with its own accept: with `SO_REUSEPORT` a second process of
/// the same user could take the address too, and clients with it.
pub(crate) fn listen(address: SocketAddr, option: &'static str) -> Result<TcpListener, OpenError> {
    let open = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        // Accepted sockets inherit these options.
        socket.set_tcp_nodelay(true)?;
        socket.set_keepalive(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(TcpListener::from(socket))
    };
    once_free(open).map_err(failure(&address, option))
}

/// Listens for clients at `address`, and returns it with the port that was chosen. The file of a Unix-domain
/// socket gets the permissions `mode`.
fn listen_for_clients(
    address: &ClientAddress,
    mode: u32,
) -> Result<(ClientAddress, OwnedFd, Option<SocketFile>), OpenError> {
    let option = "listen";
    match address {
        ClientAddress::Tcp(wanted) => {
            let listener = listen(*wanted, option)?;
            let address = listener.local_addr().map_err(failure(address, option))?;
            Ok((address.into(), listener.into(), None))
        }
        ClientAddress::Unix(path) => {
            let open = || listen_at_path(path, mode);
            let (socket, file) = once_free(open).map_err(failure(address, option))?;
            Ok((address.clone(), socket, Some(file)))
        }
    }
}

pub(crate) fn failure<A: ToString>(
    address: &A,
    option: &'static str,
) -> impl FnOnce(io::Error) -> OpenError + use<A> {
    let address = address.to_string();
    move |source| match source.kind() {
        io::ErrorKind::AddrInUse => OpenError::AddressInUse { address, option },
        _ => OpenError::Listen { address, option, source },
    }
}

fn listen_at_path(path: &Arc<Path>, mode: u32) -> io::Result<(OwnedFd, SocketFile)> {
    remove_left_over(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The file gets the socket's permissions, less those of the umask: nobody else can connect before
    // they are set.
    rustix::fs::fchmod(&socket, Mode::from_raw_mode(mode))?;
    socket.bind(&SockAddr::unix(path)?)?;
    let file = SocketFile { path: Arc::clone(path), inode: inode_of(path)? };
    std::fs::set_permissions(path, Permissions::from_mode(mode))?;
    socket.listen(BACKLOG)?;
    Ok((socket.into(), file))
}

/// Removes the socket of a process that was killed.
fn remove_left_over(path: &Path) -> io::Result<()> {
    let Ok(known) = std::fs::symlink_metadata(path) else { return Ok(()) };
    if !known.file_type().is_socket() {
        return Err(io::Error::other("there is a file that is no socket"));
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // A process that accepts nobody must not hold up this one.
    socket.set_nonblocking(true)?;
    match socket.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path)
        }
        _ => Err(io::ErrorKind::AddrInUse.into()),
    }
}

fn inode_of(path: &Path) -> io::Result<(u64, u64)> {
    std::fs::symlink_metadata(path).map(|it| (it.dev(), it.ino()))
}

/// The file of a listening Unix-domain socket, which is removed with it.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: Arc<Path>,
    /// Device and number: another process may have put its own socket there.
    inode: (u64, u64),
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if inode_of(&self.path).is_ok_and(|inode| inode == self.inode) {
            // What is left over is removed at the next start.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Retries `take` for an address that may not be free yet: after a process was killed, the kernel
/// needs some time to dismantle its rings, and their sockets with them.
pub(crate) fn once_free<T>(take: impl Fn() -> io::Result<T>) -> io::Result<T> {
    const PATIENCE: Duration = Duration::from_secs(1);
    const PAUSE: Duration = Duration::from_millis(5);
    let began = Instant::now();
    loop {
        match take() {
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < PATIENCE =>
            {
                std::thread::sleep(PAUSE);
            }
            taken => return taken,
        }
    }
}

impl ClientAddress {
    /// The host: this one for a Unix-domain socket.
    pub(crate) fn ip(&self) -> IpAddr {
        self.tcp().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |address| address.ip())
    }

    /// The address as Redis writes it in `CLIENT LIST`: a socket has port 0.
    pub(crate) fn in_redis(&self) -> String {
        match self {
            Self::Tcp(address) => address.to_string(),
            Self::Unix(path) => format!("{}:0", path.display()),
        }
    }
}
