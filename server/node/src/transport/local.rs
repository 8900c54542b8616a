//! Unix domain socket listeners, for `unix://` and `unixs://` URLs.
//!
//! Invariant: the only files ever removed are stale sockets and the listener's own socket.

use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;

/// A Unix socket listener. Removes its socket file on drop.
#[derive(Debug)]
pub(crate) struct UnixSocketListener {
    pub(crate) socket: UnixListener,
    path: PathBuf,
}

impl Drop for UnixSocketListener {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "failed to remove the socket file");
        }
    }
}

/// Listens at `path`, replacing a stale socket file.
pub(crate) fn listen(path: &Path) -> io::Result<UnixSocketListener> {
    if is_stale_socket(path)? {
        std::fs::remove_file(path)?;
    }
    // A program that embeds the member may change its working directory.
    Ok(UnixSocketListener { socket: UnixListener::bind(path)?, path: std::path::absolute(path)? })
}

/// Whether `path` is a socket that no process listens on.
fn is_stale_socket(path: &Path) -> io::Result<bool> {
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => return Ok(false),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    }
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // A busy listener must count as alive instead of blocking the probe.
    probe.set_nonblocking(true)?;
    let result = probe.connect(&SockAddr::unix(path)?);
    Ok(result.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let first = listen(&path).unwrap();
        assert_eq!(listen(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        assert!(!path.exists(), "dropping the listener removes the socket file");
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists(), "a killed process leaves a stale socket file");
        drop(listen(&path).unwrap());
        std::fs::write(&path, "a file").unwrap();
        assert_eq!(listen(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "a file");
    }
}
