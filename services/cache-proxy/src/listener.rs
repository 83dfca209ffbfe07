//! Listening sockets, TCP and Unix. A pool has exactly one, without `SO_REUSEPORT`, so a second process cannot bind the same
//! address.

use std::fmt;
use std::fs::Permissions;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::net::Stream;

/// Connections that the kernel queues until the proxy accepts them.
const BACKLOG: i32 = 4096;
/// The longest socket path that Linux accepts, in bytes.
pub const PATH_MAX: usize = 107;
/// Only the proxy's own user can connect to a Unix socket, whatever the umask.
pub const MODE_DEFAULT: u32 = 0o600;
const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

/// The address of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// The value of a pool's `listen` key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    pub address: Address,
    /// Permissions of a Unix socket; `None` means [`MODE_DEFAULT`].
    pub mode: Option<u32>,
}

/// A listening socket. Dropping it removes the file of a Unix socket.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    /// The bound address, with the real port if port 0 was requested.
    pub address: Address,
    /// Device and inode of the socket file.
    file: Option<(u64, u64)>,
}

#[derive(Debug)]
enum Socket {
    Kernel(OwnedFd),
    #[cfg(feature = "dpdk")]
    Bypass(std::sync::Arc<netstack::TcpListener>),
}

/// A listener that is registered with the current event loop.
pub enum Acceptor {
    Kernel {
        fd: AsyncFd<OwnedFd>,
        address: Address,
    },
    #[cfg(feature = "dpdk")]
    Bypass(std::sync::Arc<netstack::TcpListener>),
}

/// An accepted connection that is not registered with an event loop yet, so any thread can take it.
pub enum Accepted {
    Kernel {
        fd: OwnedFd,
        listener: Address,
    },
    #[cfg(feature = "dpdk")]
    Bypass {
        stream: netstack::TcpStream,
        local: std::net::SocketAddrV4,
    },
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(addr) => addr.fmt(f),
            Address::Unix(path) => path.display().fmt(f),
        }
    }
}

impl Address {
    /// Returns true if other machines can connect to it.
    pub fn is_public(&self) -> bool {
        matches!(self, Address::Tcp(addr) if !addr.ip().is_loopback())
    }

    /// The TCP port, unless it is 0.
    pub fn port(&self) -> Option<u16> {
        match self {
            Address::Tcp(addr) => Some(addr.port()).filter(|port| *port > 0),
            Address::Unix(_) => None,
        }
    }
}

impl Listen {
    /// Parses `HOST:PORT`, `/PATH` or `/PATH MODE`. A host name is resolved, which blocks; IPv4 is preferred.
    pub fn resolve(text: &str) -> Result<Listen, String> {
        if text.starts_with('/') {
            return Listen::unix(text);
        }
        let found = text.to_socket_addrs().map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => "expected HOST:PORT or the absolute path of a Unix socket".into(),
            _ => format!("cannot resolve the host name: {error}"),
        })?;
        let addr = found.min_by_key(SocketAddr::is_ipv6).ok_or("the host name has no address")?;
        Ok(Listen {
            address: Address::Tcp(addr),
            mode: None,
        })
    }

    fn unix(text: &str) -> Result<Listen, String> {
        let (path, mode) = match text.rsplit_once(' ') {
            Some((path, mode)) => {
                let mode = u32::from_str_radix(mode, 8).ok().filter(|mode| *mode <= 0o777);
                (path, Some(mode.ok_or("expected an octal mode such as 0660 after the path")?))
            }
            None => (text, None),
        };
        if path.len() > PATH_MAX {
            return Err(format!("the path of a Unix socket can have at most {PATH_MAX} bytes"));
        }
        Ok(Listen {
            address: Address::Unix(path.into()),
            mode,
        })
    }
}

impl Listener {
    /// Binds and listens. `replaced` are listeners of this process that are about to close. The new address may overlap theirs,
    /// as when a reload moves a port from loopback to all interfaces.
    pub fn bind(listen: &Listen, replaced: &[&Listener]) -> io::Result<Listener> {
        match &listen.address {
            Address::Tcp(addr) => Listener::bind_tcp(*addr, replaced),
            Address::Unix(path) => Listener::bind_unix(path, listen.mode),
        }
    }

    /// Sets the permissions of a Unix socket.
    pub fn set_mode(&self, mode: Option<u32>) -> io::Result<()> {
        match &self.address {
            Address::Unix(path) => std::fs::set_permissions(path, Permissions::from_mode(mode.unwrap_or(MODE_DEFAULT))),
            Address::Tcp(_) => Ok(()),
        }
    }

    /// Registers the listener with the current event loop.
    #[allow(unsafe_code)] // tokio has no safe way to register a descriptor
    pub fn acceptor(&self) -> io::Result<Acceptor> {
        let fd = match &self.socket {
            Socket::Kernel(fd) => fd.try_clone(),
            #[cfg(feature = "dpdk")]
            Socket::Bypass(listener) => return Ok(Acceptor::Bypass(listener.clone())),
        }?;
        // SAFETY: the `AsyncFd` owns the `OwnedFd` and never replaces it, so the descriptor stays open and the same until both
        // are dropped.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        Ok(Acceptor::Kernel {
            fd,
            address: self.address.clone(),
        })
    }

    fn bind_tcp(addr: SocketAddr, replaced: &[&Listener]) -> io::Result<Listener> {
        #[cfg(feature = "dpdk")]
        if let Some(stack) = crate::bypass::stack() {
            // The configuration allows only the stack's own address.
            let listener = stack.listen(addr.port())?;
            return Ok(Listener {
                address: Address::Tcp(listener.local_addr().into()),
                socket: Socket::Bypass(listener.into()),
                file: None,
            });
        }
        let family = if addr.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let fd = net::socket_with(family, SocketType::STREAM, FLAGS, None)?;
        sockopt::set_socket_reuseaddr(&fd, true)?;
        let overlapping: Vec<_> = replaced
            .iter()
            .filter(|old| old.address.port() == Some(addr.port()))
            .collect();
        let share_port = |is_shared| {
            overlapping.iter().try_for_each(|old| match &old.socket {
                Socket::Kernel(old) => {
                    sockopt::set_socket_reuseport(old, is_shared)?;
                    sockopt::set_socket_reuseport(&fd, is_shared)
                }
                #[cfg(feature = "dpdk")]
                Socket::Bypass(_) => Ok(()),
            })
        };
        share_port(true)?;
        let listening = net::bind(&fd, &addr).and_then(|()| net::listen(&fd, BACKLOG));
        share_port(false)?;
        listening?;
        let socket = std::net::TcpListener::from(fd);
        Ok(Listener {
            address: Address::Tcp(socket.local_addr()?),
            socket: Socket::Kernel(socket.into()),
            file: None,
        })
    }

    fn bind_unix(path: &Path, mode: Option<u32>) -> io::Result<Listener> {
        let addr = SocketAddrUnix::new(path)?;
        let socket = || net::socket_with(AddressFamily::UNIX, SocketType::STREAM, FLAGS, None);
        // A process that was killed leaves its socket file behind. Any other file, and a socket that is in use, makes the bind
        // fail.
        let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket && net::connect(socket()?, &addr) == Err(Errno::CONNREFUSED) {
            std::fs::remove_file(path)?;
        }
        let fd = socket()?;
        net::bind(&fd, &addr)?;
        let listener = Listener {
            socket: Socket::Kernel(fd.try_clone()?),
            address: Address::Unix(path.into()),
            file: file_id(path),
        };
        listener.set_mode(mode)?;
        net::listen(&fd, BACKLOG)?;
        Ok(listener)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Address::Unix(path) = &self.address
            && file_id(path) == self.file
        {
            // If this fails, the next start removes the file.
            let _removed = std::fs::remove_file(path);
        }
    }
}

impl Acceptor {
    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<Accepted> {
        let accept = |fd: &OwnedFd| Ok(net::accept_with(fd, FLAGS)?);
        Ok(match self {
            Acceptor::Kernel { fd, address } => Accepted::Kernel {
                fd: fd.async_io(Interest::READABLE, accept).await?,
                listener: address.clone(),
            },
            #[cfg(feature = "dpdk")]
            Acceptor::Bypass(listener) => Accepted::Bypass {
                stream: listener.accept().await,
                local: listener.local_addr(),
            },
        })
    }
}

impl Accepted {
    /// Registers the connection with the current event loop. Also returns its remote and local address, as `CLIENT LIST` shows
    /// them.
    pub fn register(self) -> io::Result<(Stream, String, String)> {
        match self {
            Accepted::Kernel {
                fd,
                listener: Address::Unix(path),
            } => {
                let name = format!("{}:0", path.display());
                Ok((Stream::Unix(tokio::net::UnixStream::from_std(fd.into())?), name.clone(), name))
            }
            Accepted::Kernel { fd, .. } => {
                let tcp = tokio::net::TcpStream::from_std(fd.into())?;
                let _best_effort = chassis::server::configure_socket(&tcp);
                // A client that has already reset its connection has no address, but its requests can still be read.
                let [peer, local] =
                    [tcp.peer_addr(), tcp.local_addr()].map(|addr| addr.map(|addr| addr.to_string()).unwrap_or_default());
                Ok((Stream::Tcp(tcp), peer, local))
            }
            #[cfg(feature = "dpdk")]
            Accepted::Bypass { stream, local } => {
                let peer = stream.peer_addr().to_string();
                Ok((Stream::Bypass(stream), peer, local.to_string()))
            }
        }
    }

    /// Sends a short message, if the socket takes it at once, and closes the connection.
    pub fn reject(self, message: &[u8]) {
        match self {
            Accepted::Kernel { fd, .. } => _ = net::send(&fd, message, net::SendFlags::NOSIGNAL),
            #[cfg(feature = "dpdk")]
            Accepted::Bypass { stream, .. } => _ = stream.try_write(message),
        }
    }
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    std::fs::symlink_metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_addresses_are_parsed() {
        let parse = |text: &str| Listen::resolve(text).map(|listen| (listen.address.to_string(), listen.mode));
        assert_eq!(parse("localhost:7"), Ok(("127.0.0.1:7".into(), None)));
        assert_eq!(parse("[::1]:7"), Ok(("[::1]:7".into(), None)));
        assert_eq!(parse("/run/a.sock"), Ok(("/run/a.sock".into(), None)));
        assert_eq!(parse("/run/a b.sock 0660"), Ok(("/run/a b.sock".into(), Some(0o660))));
        for bad in [
            "",
            "a.sock",
            "localhost:x",
            "/run/a.sock 0999",
            "/run/a.sock 1777",
            &"/a".repeat(54),
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
