//! Sockets and clocks are used through libc. A preloaded network stack sees only such calls, and only they read a clock
//! without a system call in a static binary.
//!
//! This binary replaces the functions of libc, as `LD_PRELOAD` does.
#![cfg(target_os = "linux")]
#![allow(unsafe_code, clippy::unwrap_used)]

use std::{
    cell::Cell,
    env,
    ffi::{c_int, c_void},
    os::unix::process::CommandExt,
    process::Command,
    thread::LocalKey,
    time::Duration,
};

use streamlane::{testing::PrivateServer, *};

const TIMEOUT: Duration = Duration::from_secs(20);

thread_local! {
    static SENDS: Cell<usize> = const { Cell::new(0) };
    static RECEIVES: Cell<usize> = const { Cell::new(0) };
    static POLLS: Cell<usize> = const { Cell::new(0) };
    static COARSE_CLOCK_READS: Cell<usize> = const { Cell::new(0) };
    static BOOT_CLOCK_READS: Cell<usize> = const { Cell::new(0) };
}

fn count(calls: &'static LocalKey<Cell<usize>>) {
    calls.set(calls.get() + 1);
}

// SAFETY: each of these has the signature and the effect of the C function.
#[unsafe(no_mangle)]
unsafe extern "C" fn send(fd: c_int, buf: *const c_void, len: usize, flags: c_int) -> isize {
    count(&SENDS);
    // SAFETY: the caller's arguments are valid, and the address may be null.
    unsafe { libc::sendto(fd, buf, len, flags, std::ptr::null(), 0) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn recv(fd: c_int, buf: *mut c_void, len: usize, flags: c_int) -> isize {
    count(&RECEIVES);
    let (address, address_len) = (std::ptr::null_mut(), std::ptr::null_mut());
    // SAFETY: as in `send`.
    unsafe { libc::recvfrom(fd, buf, len, flags, address, address_len) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ppoll(
    fds: *mut libc::pollfd,
    len: libc::nfds_t,
    timeout: Option<&libc::timespec>,
    mask: *const libc::sigset_t,
) -> c_int {
    const MASK_BYTES: usize = 8;

    count(&POLLS);
    let mut timeout = timeout.copied(); // The system call changes it.
    let timeout = timeout
        .as_mut()
        .map_or(std::ptr::null_mut(), std::ptr::from_mut);
    // SAFETY: the caller's arguments are valid.
    unsafe { libc::syscall(libc::SYS_ppoll, fds, len, timeout, mask, MASK_BYTES) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    match clock {
        libc::CLOCK_MONOTONIC_COARSE => count(&COARSE_CLOCK_READS),
        libc::CLOCK_BOOTTIME => count(&BOOT_CLOCK_READS),
        _ => {} // The standard library reads these too.
    }
    // SAFETY: the caller's arguments are valid.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int }
}

/// Returns the kinds of call that this thread has not made through libc since the last check.
fn take_missing_calls() -> Vec<&'static str> {
    let all = [
        ("send", &SENDS),
        ("recv", &RECEIVES),
        ("ppoll", &POLLS),
        ("coarse clock", &COARSE_CLOCK_READS),
        ("boot clock", &BOOT_CLOCK_READS),
    ];
    let missing = all.into_iter().filter(|(_, calls)| calls.take() == 0);
    missing.map(|(name, _)| name).collect()
}

#[test]
fn sockets_and_clocks_are_used_through_libc() {
    let server = PrivateServer::start().unwrap();
    let streams = Streams::connect(server.url()).unwrap();
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("k", "T", "x").unwrap();
    let mut consumer = streams.consumer("t").name("c").start_polling().unwrap();
    take_missing_calls();

    // A poll checks the fence, which reads the boot clock.
    consumer.poll(TIMEOUT).unwrap().unwrap().commit();
    publisher.publish("k", "T", "x").unwrap();
    // A short wait uses `ppoll`. It does not matter whether the reply arrives in time.
    let hurried = publisher.with_timeout(Duration::from_millis(20));
    let polls = || {
        let _ = hurried.publish("k", "T", "x");
        POLLS.get() > 0
    };
    testing::eventually(TIMEOUT, polls);

    assert_eq!(take_missing_calls(), [""; 0]);
}

#[test]
fn unnamed_consumer_is_refused_with_the_name_of_its_command() {
    const TEST: &str = "unnamed_consumer_is_refused_with_the_name_of_its_command";
    const EXPECTED: &str = "STREAMLANE_TEST_EXPECTED_NAME";

    if let Ok(expected) = env::var(EXPECTED) {
        assert_default_name(&expected);
        return;
    }

    for (command, name) in [
        ("/opt/bin/billing", "billing"),
        ("shop.billing", "shop.billing"),
        ("./v1.2/shop.shipping", "shop.shipping"),
        ("", ""),
    ] {
        let output = Command::new(env::current_exe().unwrap())
            .arg0(command)
            .args(["--exact", TEST])
            .env(EXPECTED, name)
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{command:?}: {stdout}");
    }
}

/// An empty name means that the error has none to suggest.
fn assert_default_name(expected: &str) {
    let server = PrivateServer::start().unwrap();
    let streams = Streams::connect(server.url()).unwrap();
    let start = |builder: consumer::ConsumerBuilder| builder.handler(|_| Ok(())).start();

    let e = start(streams.consumer("t")).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(e.to_string().contains("consumer_name"), "{e}");
    let has_name = e.to_string().contains(&format!("only {expected:?} keeps"));
    assert_eq!(has_name, !expected.is_empty(), "{e}");

    // These need no default name.
    let _ = start(streams.consumer("t").name("named")).unwrap();
    let _ = start(streams.reader("t")).unwrap();
}
