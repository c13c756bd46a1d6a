//! A TCP proxy that adds configurable latency to responses.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Listens until the test process exits.
pub struct DelayProxy {
    pub port: u16,
    delay_ms: Arc<AtomicU64>,
}

impl DelayProxy {
    /// Starts a proxy on `host` that forwards to `to`, initially without delay.
    pub fn start(to: String, host: &str) -> Self {
        let listener = TcpListener::bind((host, 0)).expect("bind port");
        let port = listener.local_addr().expect("read local address").port();
        let delay_ms = Arc::new(AtomicU64::new(0));
        let delay = Arc::clone(&delay_ms);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let to = to.clone();
                let delay = Arc::clone(&delay);
                std::thread::spawn(move || connection(client, &to, &delay));
            }
        });
        Self { port, delay_ms }
    }

    pub fn delay(&self, delay: Duration) {
        let millis = u64::try_from(delay.as_millis()).expect("delay fits in u64");
        self.delay_ms.store(millis, Ordering::Relaxed);
    }
}

fn connection(client: TcpStream, to: &str, delay_ms: &AtomicU64) {
    let Ok(server) = TcpStream::connect(to) else { return };
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    let Ok(client_clone) = client.try_clone() else { return };
    let Ok(server_clone) = server.try_clone() else { return };
    std::thread::spawn(move || forward(client, server_clone, &AtomicU64::new(0)));
    forward(server, client_clone, delay_ms);
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay_ms: &AtomicU64) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length) = from.read(&mut buffer) {
        let delay = delay_ms.load(Ordering::Relaxed);
        if delay > 0 {
            std::thread::sleep(Duration::from_millis(delay));
        }
        if length == 0 || to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
