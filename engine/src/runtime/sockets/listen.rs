//! Listening sockets.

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

/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 4_096;

/// An address on which the node listens for clients, with its assigned port.
#[derive(Clone, Debug)]
pub(crate) struct ClientListener {
    pub(crate) address: ClientAddress,
    pub(crate) is_tls: bool,
}

/// The sockets on which the node listens for clients.
pub(crate) struct Listeners {
    pub(crate) sockets: Vec<OwnedFd>,
    pub(crate) files: Vec<SocketFile>,
}

impl Listeners {
    /// Listens on all client addresses. `tls` is the already bound TLS socket and its address.
    pub(crate) fn open(
        config: &Config,
        tls: Option<(SocketAddr, OwnedFd)>,
    ) -> Result<(Vec<ClientListener>, Self), OpenError> {
        let mut listeners = Self { sockets: Vec::new(), files: Vec::new() };
        let mut client_listeners = Vec::new();
        for address in &config.listen {
            let address = listeners.bind(address, config.socket_mode)?;
            client_listeners.push(ClientListener { address, is_tls: false });
        }
        if let Some((address, socket)) = tls {
            client_listeners.push(ClientListener { address: address.into(), is_tls: true });
            listeners.sockets.push(socket);
        }
        Ok((client_listeners, listeners))
    }

    /// Adds a socket and returns its address with the assigned port. A Unix-domain socket file gets
    /// the permissions `mode`.
    fn bind(&mut self, address: &ClientAddress, mode: u32) -> Result<ClientAddress, OpenError> {
        let to_error = bind_error(address, "listen");
        match address {
            ClientAddress::Tcp(requested) => {
                let listener = listen(*requested, "listen")?;
                let bound = listener.local_addr().map_err(to_error)?;
                self.sockets.push(listener.into());
                Ok(bound.into())
            }
            ClientAddress::Unix(path) => {
                let (socket, file) =
                    retry_while_in_use(|| listen_unix(path, mode)).map_err(to_error)?;
                self.sockets.push(socket);
                self.files.push(file);
                Ok(address.clone())
            }
        }
    }
}

/// Opens a listening socket that owns its address exclusively.
///
/// All cores accept from this one socket. With `SO_REUSEPORT`, another process of the same user
/// could bind the address and take over clients.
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
    retry_while_in_use(open).map_err(bind_error(&address, option))
}

pub(crate) fn bind_error<A: ToString>(
    address: &A,
    option: &'static str,
) -> impl FnOnce(io::Error) -> OpenError + use<A> {
    let address = address.to_string();
    move |source| match source.kind() {
        io::ErrorKind::AddrInUse => OpenError::AddressInUse { address, option },
        _ => OpenError::Listen { address, option, source },
    }
}

fn listen_unix(path: &Arc<Path>, mode: u32) -> io::Result<(OwnedFd, SocketFile)> {
    remove_stale_socket(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The file is created with the socket's mode minus the umask, so no other user can connect
    // before the permissions are set.
    rustix::fs::fchmod(&socket, Mode::from_raw_mode(mode))?;
    socket.bind(&SockAddr::unix(path)?)?;
    let file = SocketFile { path: Arc::clone(path), inode: inode_of(path)? };
    std::fs::set_permissions(path, Permissions::from_mode(mode))?;
    socket.listen(BACKLOG)?;
    Ok((socket.into(), file))
}

/// Removes a stale socket file left by a killed process.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return Ok(()) };
    if !metadata.file_type().is_socket() {
        return Err(io::Error::other("the path exists and is not a socket"));
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Do not block on a process that is not accepting connections.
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

/// The file of a listening Unix-domain socket, removed on drop.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: Arc<Path>,
    /// Device and inode number, because another process may replace the file with its own socket.
    inode: (u64, u64),
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if inode_of(&self.path).is_ok_and(|inode| inode == self.inode) {
            // If this fails, the file is removed at the next start.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Retries `try_bind` while the address is in use. After a process is killed, the kernel needs some
/// time to tear down its io_uring instances and release their sockets.
pub(crate) fn retry_while_in_use<T>(try_bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    const TIMEOUT: Duration = Duration::from_secs(1);
    const RETRY_INTERVAL: Duration = Duration::from_millis(5);
    let started_at = Instant::now();
    loop {
        let result = try_bind();
        let is_in_use = result.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::AddrInUse);
        if !is_in_use || started_at.elapsed() >= TIMEOUT {
            return result;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

impl ClientAddress {
    /// Returns the IP address, which is localhost for a Unix-domain socket.
    pub(crate) fn ip(&self) -> IpAddr {
        self.tcp().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |address| address.ip())
    }

    /// Formats the address as Redis does in `CLIENT LIST`, with port 0 for a Unix-domain socket.
    pub(crate) fn to_redis_format(&self) -> String {
        match self {
            Self::Tcp(address) => address.to_string(),
            Self::Unix(path) => format!("{}:0", path.display()),
        }
    }
}
