//! One connection through the proxy, with its two directions and its end.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Duration, Instant, sleep_until};

use super::{Direction, Mode, ProxyState};

/// How many bytes are read at once.
const CHUNK: usize = 16 * 1024;
/// How many chunks may be in flight in one direction. This limits the throughput with a delay.
const CHUNKS: usize = 256;

/// What happens to a connection that is no longer forwarded.
enum Ending {
    /// Both sides have closed it, or it was cut.
    Closed,
    /// Both sides are reset.
    Reset,
    /// The client's side is kept open.
    HalfOpen,
    /// The server's side is kept open.
    Stranded,
}

/// Why a direction has ended, other than by the end of the data.
enum Broken {
    /// The socket failed.
    Socket,
    /// The number of bytes in [`Mode::Cut`] is reached.
    Cut,
}

impl From<io::Error> for Broken {
    fn from(_: io::Error) -> Self {
        Broken::Socket
    }
}

/// Connects a client to the server, and forwards the data until the connection ends.
pub(super) async fn serve(mut client: TcpStream, mut state: watch::Receiver<ProxyState>, held: &AtomicU64) {
    let first = *state.borrow_and_update();
    match first.mode {
        Mode::Reset | Mode::Refuse => return reset(client),
        Mode::HalfOpen => return swallow(client, state, first.resets).await,
        Mode::Pass | Mode::Delay(_) | Mode::Stall(_) | Mode::HoldAt(_) | Mode::Cut { .. } => {}
    }
    let Ok(mut server) = TcpStream::connect(("127.0.0.1", first.upstream)).await else { return reset(client) };
    // A failure here means that the connection is broken, and the first read reports that.
    let _ = client.set_nodelay(true).and(server.set_nodelay(true));
    let passed = Passed::default();
    let ending = {
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        let up = pump(from_client, to_server, Direction::ToServer, &passed, held, &state);
        let down = pump(from_server, to_client, Direction::ToClient, &passed, held, &state);
        tokio::select! {
            biased;
            // 1. A change of the state ends the connection even if it is busy.
            ending = decide(state.clone(), first) => ending,
            // 2. The normal end.
            end = async { tokio::try_join!(up, down) } => match end {
                Ok(_) | Err(Broken::Cut) => Ending::Closed,
                Err(Broken::Socket) => Ending::Reset,
            },
        }
    };
    match ending {
        Ending::Closed => {}
        Ending::Reset => {
            reset(client);
            reset(server);
        }
        Ending::HalfOpen => {
            drop(server);
            swallow(client, state, first.resets).await;
        }
        Ending::Stranded => {
            reset(client);
            if state.borrow().strands_silently {
                #[cfg(target_os = "linux")]
                drop_all_packets(&server);
            }
            // Do not read: after a real network failure, the peer acknowledges nothing either.
            let _ = state.wait_for(|state| state.resets != first.resets).await;
            reset(server);
        }
    }
}

/// Waits until the state requires the end of a connection that began under `first`.
async fn decide(mut state: watch::Receiver<ProxyState>, first: ProxyState) -> Ending {
    loop {
        let now = *state.borrow_and_update();
        if now.strands != first.strands {
            return Ending::Stranded;
        }
        match now.mode {
            Mode::Reset | Mode::Refuse => return Ending::Reset,
            _ if now.resets != first.resets => return Ending::Reset,
            Mode::HalfOpen => return Ending::HalfOpen,
            Mode::Pass | Mode::Delay(_) | Mode::Stall(_) | Mode::HoldAt(_) | Mode::Cut { .. } => {}
        }
        if state.changed().await.is_err() {
            return Ending::Reset;
        }
    }
}

/// Forwards the data in one direction until the sender ends it.
async fn pump(
    from: ReadHalf<'_>,
    to: WriteHalf<'_>,
    way: Direction,
    passed: &Passed,
    held: &AtomicU64,
    state: &watch::Receiver<ProxyState>,
) -> Result<(), Broken> {
    let (queue, due) = mpsc::channel(CHUNKS);
    let reading = read(from, queue, way, held, state.clone());
    let writing = write(to, due, way, passed, state.clone());
    tokio::try_join!(reading, writing).map(drop)
}

/// Reads chunks, and sets when each one is due.
async fn read(
    mut from: ReadHalf<'_>,
    queue: mpsc::Sender<(Instant, Vec<u8>)>,
    way: Direction,
    held: &AtomicU64,
    mut state: watch::Receiver<ProxyState>,
) -> Result<(), Broken> {
    let mut buffer = vec![0; CHUNK];
    loop {
        // Do not even read while stalled, so that the sender notices it soon.
        until_flowing(&mut state, way).await?;
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        let mode = state.borrow().mode;
        if matches!(mode, Mode::HoldAt(text) if String::from_utf8_lossy(&buffer[..count]).contains(text)) {
            held.fetch_add(1, Ordering::AcqRel);
            state.wait_for(|state| state.mode != mode).await.map_err(|_| Broken::Socket)?;
        }
        let delay = if let Mode::Delay(delay) = mode { delay } else { Duration::ZERO };
        queue.send((Instant::now() + delay, buffer[..count].to_vec())).await.map_err(|_| Broken::Socket)?;
    }
}

/// Writes the chunks when they are due, as far as the mode permits.
async fn write(
    mut to: WriteHalf<'_>,
    mut due: mpsc::Receiver<(Instant, Vec<u8>)>,
    way: Direction,
    passed: &Passed,
    mut state: watch::Receiver<ProxyState>,
) -> Result<(), Broken> {
    while let Some((when, chunk)) = due.recv().await {
        sleep_until(when).await;
        until_flowing(&mut state, way).await?;
        let now = *state.borrow();
        let allowed = passed.allow(now, way, chunk.len());
        to.write_all(&chunk[..allowed]).await?;
        if passed.is_used_up(now, way) {
            to.shutdown().await?;
            return Err(Broken::Cut);
        }
    }
    Ok(to.shutdown().await?)
}

/// Waits while this direction is stalled.
async fn until_flowing(state: &mut watch::Receiver<ProxyState>, way: Direction) -> Result<(), Broken> {
    let flows = |state: &ProxyState| !matches!(state.mode, Mode::Stall(stalled) if stalled.covers(way));
    state.wait_for(flows).await.map(drop).map_err(|_| Broken::Socket)
}

/// Discards what a client sends and answers nothing, until it disconnects or the state changes.
async fn swallow(mut client: TcpStream, mut state: watch::Receiver<ProxyState>, resets: u64) {
    let mut buffer = vec![0; CHUNK];
    let reading = async { while matches!(client.read(&mut buffer).await, Ok(count) if count > 0) {} };
    let over = state.wait_for(|state| state.mode != Mode::HalfOpen || state.resets != resets);
    tokio::select! {
        () = reading => {}
        _ = over => reset(client),
    }
}

/// Closes a connection so that the peer gets a reset, not a normal end.
fn reset(stream: TcpStream) {
    let _ = stream.set_zero_linger();
    drop(stream);
}

/// Lets the socket demand a higher time to live than any packet has. Unlike a firewall, this needs no privilege.
#[cfg(target_os = "linux")]
fn drop_all_packets(stream: &TcpStream) {
    use std::os::fd::AsRawFd;

    let least: i32 = 255;
    // SAFETY: the descriptor is open, and the pointer is to four bytes that outlive the call.
    let result = unsafe {
        libc::setsockopt(stream.as_raw_fd(), libc::IPPROTO_IP, libc::IP_MINTTL, (&raw const least).cast(), 4)
    };
    assert_eq!(result, 0, "each socket of IPv4 has this option");
}

/// The number of bytes of a connection since the mode was set.
#[derive(Default)]
struct Passed(Mutex<Count>);

#[derive(Clone, Copy, Default)]
struct Count {
    generation: u64,
    bytes: u64,
}

impl Passed {
    /// Returns how many of `wanted` bytes may be forwarded, and counts them.
    fn allow(&self, state: ProxyState, way: Direction, wanted: usize) -> usize {
        let Mode::Cut { direction, after } = state.mode else { return wanted };
        if !direction.covers(way) {
            return wanted;
        }
        let mut count = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if count.generation != state.generation {
            *count = Count { generation: state.generation, bytes: 0 };
        }
        let allowed = after.saturating_sub(count.bytes).min(wanted as u64);
        count.bytes += allowed;
        allowed as usize
    }

    /// Returns whether no further byte may be forwarded.
    fn is_used_up(&self, state: ProxyState, way: Direction) -> bool {
        let count = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        matches!(state.mode, Mode::Cut { direction, after }
            if direction.covers(way) && count.generation == state.generation && count.bytes >= after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_counted_from_the_change_of_the_mode() {
        let mode = Mode::Cut { direction: Direction::ToClient, after: 10 };
        let mut state = ProxyState { mode, generation: 1, upstream: 0, resets: 0, strands: 0, strands_silently: false };
        let passed = Passed::default();
        assert_eq!(passed.allow(state, Direction::ToServer, 100), 100);
        assert_eq!(passed.allow(state, Direction::ToClient, 7), 7);
        assert!(!passed.is_used_up(state, Direction::ToClient));
        assert_eq!(passed.allow(state, Direction::ToClient, 7), 3);
        assert!(passed.is_used_up(state, Direction::ToClient));
        state.generation = 2;
        assert_eq!(passed.allow(state, Direction::ToClient, 7), 7);
    }
}
