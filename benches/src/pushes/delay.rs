//! A TCP proxy that adds latency without limiting bandwidth. Unlike netem, it needs no privileges.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const CHUNK_SIZE: usize = 16 * 1024;
/// Limits the memory of each direction of a connection.
const MAX_CHUNKS_IN_FLIGHT: usize = 1024;

/// A running proxy. Dropping it closes its connections.
pub(super) struct DelayProxy {
    pub(super) address: SocketAddr,
    _task: JoinSet<()>,
}

impl DelayProxy {
    /// Forwards connections to `target`, and delays the data in each direction by `delay`. The TCP
    /// handshake is not delayed.
    pub(super) async fn start(target: SocketAddr, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, target, delay));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { address, _task: task })
    }
}

async fn relay(mut client: TcpStream, target: SocketAddr, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(forward(from_client, to_server, delay), forward(from_server, to_client, delay))
        .map(drop)
}

/// Writes each chunk `delay` after reading it. Reading continues meanwhile, so delays do not add
/// up.
async fn forward(
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);
    let read = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_SIZE);
            if input.read_buf(&mut chunk).await? == 0
                || sender.send((Instant::now() + delay, chunk)).await.is_err()
            {
                return io::Result::Ok(());
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = receiver.recv().await {
            sleep_until(due).await;
            output.write_all(&chunk).await?;
        }
        output.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_all_chunks_by_the_same_time() {
        let input = vec![7_u8; 10 * CHUNK_SIZE];
        let mut output = Vec::new();
        let started = Instant::now();
        let delay = Duration::from_secs(1);
        forward(input.as_slice(), &mut output, delay).await.unwrap();
        assert_eq!(output, input);
        assert!((delay..delay * 2).contains(&started.elapsed()));
    }
}
