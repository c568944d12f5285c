//! Differences between the supported operating systems, Linux and macOS.

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("streamlane supports only Linux and macOS; on Windows, build it under WSL");

#[cfg(not(loom))]
pub(super) use self::imp::{BOOT_CLOCK, COARSE_CLOCK};
pub(crate) use self::imp::{MAX_SOCKET_PATH, SEND_FLAGS, configure_socket, enable_user_timeout};

#[cfg(target_os = "linux")]
#[cfg_attr(loom, allow(dead_code))]
mod imp {
    use std::{io, time::Duration};

    use rustix::{net::SendFlags, time::ClockId};
    use socket2::{Domain, Socket};

    /// The monotonic clock that is cheapest to read.
    pub(crate) const COARSE_CLOCK: ClockId = ClockId::MonotonicCoarse;
    /// A monotonic clock that advances while the machine is suspended.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;
    /// Flags for a `send` that neither blocks nor raises `SIGPIPE`.
    pub(crate) const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);
    /// Maximum length of a Unix socket path, in bytes.
    pub(crate) const MAX_SOCKET_PATH: usize = 107;
    const USER_TIMEOUT: Duration = Duration::from_secs(20);

    /// Makes the kernel close a TCP connection whose sent data stays unacknowledged.
    pub(crate) fn configure_socket(socket: &Socket, domain: Domain) -> io::Result<()> {
        if domain == Domain::UNIX {
            return Ok(());
        }
        socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
    }

    /// Turns the timeout set by [`configure_socket`] on or off. Has no effect on Unix sockets.
    pub(crate) fn enable_user_timeout(socket: &Socket, enable: bool) {
        let _ = socket.set_tcp_user_timeout(enable.then_some(USER_TIMEOUT));
    }
}

// Also compiled on unsupported systems, so that missing items do not bury the error above.
#[cfg(not(target_os = "linux"))]
#[cfg_attr(loom, allow(dead_code))]
mod imp {
    use std::{io, time::Duration};

    use rustix::{net::SendFlags, time::ClockId};
    use socket2::{Domain, Socket};

    pub(crate) const COARSE_CLOCK: ClockId = ClockId::Monotonic;
    /// On macOS, `CLOCK_MONOTONIC` advances during sleep. `Instant` does not.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Monotonic;
    /// `MSG_NOSIGNAL` is not needed: socket2 sets `SO_NOSIGPIPE` on every socket.
    pub(crate) const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT;
    pub(crate) const MAX_SOCKET_PATH: usize = 103;

    /// Sets a short send timeout. macOS does not document `MSG_DONTWAIT` for `send`, and write
    /// deadlines rely on `send` returning when the socket buffer is full.
    pub(crate) fn configure_socket(socket: &Socket, _domain: Domain) -> io::Result<()> {
        socket.set_write_timeout(Some(Duration::from_millis(1)))
    }

    pub(crate) fn enable_user_timeout(_socket: &Socket, _enable: bool) {}
}
