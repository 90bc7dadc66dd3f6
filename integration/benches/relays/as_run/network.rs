//! A network with delay, inside a network namespace that has no connection to anything else.
//!
//! ```text
//! client ── 127.0.0.1 → 192.0.2.N ──► TUN device ── wait, swap the addresses ── 192.0.2.N → 127.0.0.1 ──► server
//! ```
//!
//! Answers take the same way. Packets are delayed, not bytes: unlike with a proxy, TCP's windows, acknowledgements and congestion control
//! see the whole round trip. Nothing limits the bandwidth. The kernel does not need `netem`.

#![allow(unsafe_code, reason = "a TUN device needs system calls that have no safe form")]

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::setting::{Distance, SUBNET};

const DEVICE: &str = "delay";
/// Is set for the process in the namespace.
const INSIDE: &str = "WALJET_BENCH_IN_NAMESPACE";
/// Where the source address is, and after it the destination: behind `virtio_net_hdr`, in the header of IPv4.
const ADDRESSES: usize = 10 + 12;
/// More than the largest packet.
const PACKET: usize = 128 * 1024;
/// How often new packets are taken while others wait. The kernel adds up to 50 µs to each sleep.
const STEP: Duration = Duration::from_micros(50);

/// Starts this program again in a namespace of its own, and there starts the network.
pub(super) fn enter(congestion_control: &str) -> Result<()> {
    if std::env::var_os(INSIDE).is_none() {
        let mut unshare = Command::new("unshare");
        // SAFETY: the call has no arguments and cannot fail.
        if unsafe { libc::geteuid() } != 0 {
            unshare.args(["--map-current-user", "--keep-caps"]);
        }
        unshare.arg("--net").arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).env(INSIDE, "1");
        return Err(unshare.exec()).context("run unshare (Debian: apt-get install util-linux)");
    }
    let device = open().context("create a network device with /dev/net/tun; run this as root")?;
    fs::write(format!("/proc/sys/net/ipv4/conf/{DEVICE}/route_localnet"), "1")?;
    // What TCP has learned in one run must not help the next one.
    fs::write("/proc/sys/net/ipv4/tcp_no_metrics_save", "1")?;
    ip("link set lo up")?;
    ip(&format!("link set {DEVICE} txqueuelen 30000 up"))?;
    ip(&format!("route add {SUBNET} dev {DEVICE} src 127.0.0.1 congctl {congestion_control}"))?;
    ip(&format!("route replace local 127.0.0.1 dev lo table local congctl {congestion_control}"))?;
    std::thread::Builder::new().name("network".into()).spawn(move || {
        if let Err(error) = forward(&device) {
            eprintln!("the network with delay has failed: {error}");
            #[expect(
                clippy::disallowed_methods,
                reason = "the run would wait for minutes; servers end with this process"
            )]
            std::process::exit(1);
        }
    })?;
    Ok(())
}

/// Returns how many packets were sent in the namespace. Segments that the kernel passes on together count as one.
pub(super) fn packets() -> Result<f64> {
    let sent = |line: &str| line.split_once(':')?.1.split_whitespace().nth(9)?.parse::<f64>().ok();
    Ok(fs::read_to_string("/proc/net/dev").context("count packets")?.lines().filter_map(sent).sum())
}

fn ip(args: &str) -> Result<()> {
    let output = Command::new("ip").args(args.split(' ')).output();
    let output = output.context("run ip (Debian: apt-get install iproute2)")?;
    ensure!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Creates the device. Like a network card, it takes many segments as one packet, and spares the kernel their checksums.
fn open() -> io::Result<File> {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: zeros are valid for all fields of this C structure.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(DEVICE.bytes()).for_each(|(to, byte)| *to = byte as libc::c_char);
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the descriptor is open; the first request takes a pointer to this structure, and the second a number.
    let done = unsafe {
        libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) == 0
            && libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) == 0
    };
    if done { Ok(device) } else { Err(io::Error::last_os_error()) }
}

/// Returns each packet to the kernel after half of its round trip.
fn forward(mut device: &File) -> io::Result<()> {
    // A network does not wait for a free core. Without the right to this priority, round trips are longer under load.
    // SAFETY: the call takes only numbers. On Linux, it changes only this thread.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -20) };
    let mut queues = Distance::ALL.map(|distance| (distance, VecDeque::<(Instant, Vec<u8>)>::new()));
    let mut packet = vec![0; PACKET];
    loop {
        for (_, queue) in &mut queues {
            while let Some((_, packet)) = queue.front().filter(|(due, _)| *due <= Instant::now()) {
                device.write_all(packet)?;
                queue.pop_front();
            }
        }
        match device.read(&mut packet) {
            Ok(size) => {
                // Swapping the addresses changes no checksum.
                packet[ADDRESSES..ADDRESSES + 8].rotate_left(4);
                let remote = packet[ADDRESSES..].first_chunk().copied().map(<Ipv4Addr as From<[u8; 4]>>::from);
                if let Some((distance, queue)) = queues.iter_mut().find(|(one, _)| Some(one.address()) == remote) {
                    queue.push_back((Instant::now() + distance.round_trip() / 2, packet[..size].to_vec()));
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                match queues.iter().filter_map(|(_, queue)| Some(queue.front()?.0)).min() {
                    // Waking up for each packet would take much CPU from those that are measured.
                    Some(due) => std::thread::sleep(due.saturating_duration_since(Instant::now()).min(STEP)),
                    None => wait_for_packet(device),
                }
            }
            Err(error) => return Err(error),
        }
    }
}

fn wait_for_packet(device: &File) {
    let mut wanted = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer is to one structure that outlives the call. After an error, the caller simply reads again.
    unsafe { libc::poll(&raw mut wanted, 1, -1) };
}
