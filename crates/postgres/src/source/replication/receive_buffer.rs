//! Adjusts the receive buffer of the replication socket: its size, and how full it must be before the kernel wakes the
//! reader. The module `pacing` uses this to batch reads. On other systems than Linux, it does nothing.

#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::time::Duration;

#[cfg(target_os = "linux")]
use tokio::net::TcpSocket;
use tokio::net::TcpStream;

use crate::connect::dial::ServerSocket;
#[cfg(target_os = "linux")]
use crate::connect::dial::set_option;

/// The size of the small buffer without the part for the round trip. Several TCP segments must fit into it.
pub(super) const SMALL_BUFFER: usize = 32 * 1024;

/// A connection whose receive buffer can be adjusted.
pub(crate) trait ReceiveBuffer {
    /// Sets how many bytes must be in the buffer before the kernel wakes the reader.
    fn set_wake_threshold(&self, bytes: usize);

    /// Returns the shortest round trip so far, if the kernel tells it.
    fn round_trip(&self) -> Option<Duration>;

    /// Sets the size of the buffer, unless the kernel allows only a smaller one. Returns whether this was done.
    fn set_size(&self, bytes: usize) -> bool;

    /// Removes the limit that [`set_size`](Self::set_size) has set, so that the kernel chooses the size again.
    fn remove_limit(&self);
}

/// The kernel ignores these options for Unix sockets.
impl ReceiveBuffer for ServerSocket {
    fn set_wake_threshold(&self, bytes: usize) {
        if let Some(stream) = self.tcp() {
            set_wake_threshold(stream, bytes);
        }
    }

    fn round_trip(&self) -> Option<Duration> {
        round_trip(self.tcp()?)
    }

    fn set_size(&self, bytes: usize) -> bool {
        self.tcp().is_some_and(|stream| is_allowed(bytes) && set_size(stream, bytes))
    }

    fn remove_limit(&self) {
        if let Some(stream) = self.tcp() {
            remove_limit(stream);
        }
    }
}

/// See `TCP_INFO` in `tcp(7)`. A field is zero if the call has failed, or if the kernel does not have it.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library has no function for this option")]
fn tcp_info(stream: &TcpStream) -> libc::tcp_info {
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the structure has only numbers, for which zero is valid, and the kernel writes at most `len` bytes into
    // it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut len);
        info
    }
}

#[cfg(target_os = "linux")]
fn round_trip(stream: &TcpStream) -> Option<Duration> {
    let micros = tcp_info(stream).tcpi_min_rtt;
    (micros > 0).then(|| Duration::from_micros(micros.into()))
}

#[cfg(not(target_os = "linux"))]
fn round_trip(_stream: &TcpStream) -> Option<Duration> {
    None
}

/// Returns whether `net.core.rmem_max` allows this size. The size is tried on a throwaway socket, because before
/// Linux 5.14 a size that was set on the real one cannot be unset.
#[cfg(target_os = "linux")]
fn is_allowed(bytes: usize) -> bool {
    let (Ok(socket), Ok(bytes)) = (TcpSocket::new_v4(), u32::try_from(bytes)) else { return false };
    // The kernel doubles the size for its own data.
    socket.set_recv_buffer_size(bytes).and_then(|()| socket.recv_buffer_size()).is_ok_and(|size| size / 2 >= bytes)
}

#[cfg(not(target_os = "linux"))]
fn is_allowed(_bytes: usize) -> bool {
    false
}

/// See `SO_RCVLOWAT` in `socket(7)`. Errors are ignored: this option and [`set_size`] only save work.
#[cfg(target_os = "linux")]
fn set_wake_threshold(stream: &TcpStream, bytes: usize) {
    let _ = set_option(stream.as_raw_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, i32::try_from(bytes).unwrap_or(1));
}

#[cfg(not(target_os = "linux"))]
fn set_wake_threshold(_stream: &TcpStream, _bytes: usize) {}

/// Sets `SO_RCVBUF` (`socket(7)`) and `TCP_WINDOW_CLAMP` (`tcp(7)`). Both are needed, because the kernel does not
/// shrink the advertised window to fit the buffer.
#[cfg(target_os = "linux")]
fn set_size(stream: &TcpStream, bytes: usize) -> bool {
    let set = |level, name| {
        i32::try_from(bytes).is_ok_and(|bytes| set_option(stream.as_raw_fd(), level, name, bytes).is_ok())
    };
    set(libc::SOL_SOCKET, libc::SO_RCVBUF) && set(libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP)
}

#[cfg(not(target_os = "linux"))]
fn set_size(_stream: &TcpStream, _bytes: usize) -> bool {
    false
}

/// `SO_BUF_LOCK` of `asm-generic/socket.h`: whether the kernel may change a size that was set. Linux has it since 5.14.
#[cfg(target_os = "linux")]
const SO_BUF_LOCK: libc::c_int = 72;

/// Undoes [`set_size`]. On an older kernel, the buffer gets the largest allowed size.
#[cfg(target_os = "linux")]
fn remove_limit(stream: &TcpStream) {
    set_size(stream, i32::MAX as usize);
    let _ = set_option(stream.as_raw_fd(), libc::SOL_SOCKET, SO_BUF_LOCK, 0);
}

#[cfg(not(target_os = "linux"))]
fn remove_limit(_stream: &TcpStream) {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::connect::dial::open_tcp;

    /// On loopback, Linux would begin with segments of 32 KiB, and enlarge them during the TLS handshake.
    #[tokio::test]
    async fn several_segments_of_a_local_server_fit_into_the_small_buffer() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let _client = open_tcp(listener.local_addr()?).await?;
        let (server, _) = listener.accept().await?;
        let segment = tcp_info(&server).tcpi_snd_mss as usize;
        assert!((1..SMALL_BUFFER / 3).contains(&segment), "the server sends segments of {segment} bytes");
        Ok(())
    }

    #[tokio::test]
    async fn the_round_trip_is_known_and_a_size_beyond_the_kernels_limit_is_not_set() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let stream = ServerSocket::Tcp(TcpStream::connect(listener.local_addr()?).await?);
        assert!(stream.round_trip().is_some());
        assert!(!stream.set_size(i32::MAX as usize));
        assert!(stream.set_size(32 * 1024));
        Ok(())
    }
}
