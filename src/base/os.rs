//! Differences between the supported operating systems, Linux and macOS.

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("streamlane supports only Linux and macOS; on Windows, build it under WSL");

#[cfg(not(all(test, loom)))]
pub(super) use self::imp::{BOOT_CLOCK, COARSE_CLOCK};
pub(crate) use self::imp::{
    MAX_SOCKET_PATH, SEND_FLAGS, configure_socket, has_exited, pid_scope, start_time,
};

#[cfg(target_os = "linux")]
#[cfg_attr(all(test, loom), allow(dead_code))]
mod imp {
    use std::{fs, io, time::Duration};

    use rustix::{
        io::Errno,
        net::SendFlags,
        process::{Pid, test_kill_process},
        time::ClockId,
    };
    use socket2::{Domain, Socket};

    /// The monotonic clock that is cheapest to read.
    pub(crate) const COARSE_CLOCK: ClockId = ClockId::MonotonicCoarse;
    /// A monotonic clock that advances while the machine is suspended.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;
    /// Flags for a `send` that neither blocks nor raises `SIGPIPE`.
    pub(crate) const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);
    /// Maximum length of a Unix socket path, in bytes.
    pub(crate) const MAX_SOCKET_PATH: usize = 107;
    /// Keepalive does not apply while data is unacknowledged, and by default Linux retransmits for about 15 minutes.
    const USER_TIMEOUT: Duration = Duration::from_secs(20);

    /// Makes the kernel close a TCP connection whose sent data stays unacknowledged.
    pub(crate) fn configure_socket(socket: &Socket, domain: Domain) -> io::Result<()> {
        if domain == Domain::UNIX {
            return Ok(());
        }
        socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
    }

    /// Identifies the boot, host name and namespaces in which this process sees PIDs and start times.
    pub(crate) fn pid_scope() -> Option<String> {
        // `NSpid` has several values if /proc was mounted for an outer PID namespace.
        let status = fs::read("/proc/self/status").ok()?;
        let own_pid = format!("\nNSpid:\t{}\n", std::process::id());
        if !String::from_utf8_lossy(&status).contains(&own_pid) {
            return None;
        }

        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let pids = fs::read_link("/proc/self/ns/pid").ok()?;
        // A time namespace shifts start times. Kernels before 5.6 have none.
        let time = fs::read_link("/proc/self/ns/time").unwrap_or_default();
        let uname = rustix::system::uname();
        let host = uname.nodename().to_string_lossy();

        let scope = format!("{boot}{}{}{host}", pids.display(), time.display());
        (!boot.trim().is_empty()).then_some(scope)
    }

    /// Returns the start time of a process, in clock ticks since boot.
    pub(crate) fn start_time(pid: u32) -> Option<u64> {
        read_stat(pid).map(|(start_time, _)| start_time)
    }

    /// Returns `true` only if a process of this [`pid_scope`] has certainly exited.
    pub(crate) fn has_exited(pid: u32, start_time: u64) -> bool {
        if let Some((started, is_zombie)) = read_stat(pid) {
            return is_zombie || started != start_time;
        }
        // With `hidepid`, /proc omits the processes of other users.
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }

    /// Returns the start time of a process, and whether all its threads have exited.
    fn read_stat(pid: u32) -> Option<(u64, bool)> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        // The second field is the command name, which can contain spaces and parentheses.
        let rest = str::from_utf8(stat.rsplit(|b| *b == b')').next()?).ok()?;
        let field = |number: usize| rest.split_ascii_whitespace().nth(number - 3);
        let state = field(3)?;
        let threads = field(20)?;
        let start_time = field(22)?;
        Some((start_time.parse().ok()?, state == "Z" && threads == "1"))
    }
}

// Also compiled on unsupported systems, so that missing items do not bury the error above.
#[cfg(not(target_os = "linux"))]
#[cfg_attr(all(test, loom), allow(dead_code))]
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

    /// macOS reports boots and start times only through `sysctl`, which requires unsafe code.
    pub(crate) fn pid_scope() -> Option<String> {
        None
    }

    pub(crate) fn start_time(_pid: u32) -> Option<u64> {
        None
    }

    pub(crate) fn has_exited(_pid: u32, _start_time: u64) -> bool {
        false
    }
}
