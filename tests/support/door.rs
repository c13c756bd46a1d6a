//! A way to a fileserver that can be shut: nothing passes, or what is said there is done and its answer is lost.

use super::port::free_port;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// What passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passes {
    /// Everything.
    All,
    /// Nothing: connections end.
    Nothing,
    /// What is asked, and no answer.
    Questions,
    /// Everything, but who asks for a checksum waits until others have pushed: as if there were very many references.
    Slowly,
}

/// One way, through a port of its own.
pub struct Door {
    /// Where it is knocked at.
    pub address: String,
    passes: watch::Sender<Passes>,
    /// How many pushes have ended.
    pushes: watch::Sender<u64>,
    _runtime: Runtime,
}

impl Door {
    /// Leads to where an agent listens.
    pub fn to(agent: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let address = format!("127.0.0.1:{}", free_port());
        let listener = runtime.block_on(TcpListener::bind(&address)).expect("a port");
        let (passes, seen) = watch::channel(Passes::All);
        let (pushes, ended) = watch::channel(0);
        let agent = agent.to_owned();
        runtime.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                connections.spawn(connection(caller, agent.clone(), seen.clone(), ended.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, passes, pushes, _runtime: runtime }
    }

    pub fn set(&self, passes: Passes) {
        self.passes.send_replace(passes);
    }

    /// Somebody's push ended, one way or the other.
    pub fn push_ended(&self) {
        self.pushes.send_modify(|count| *count += 1);
    }
}

async fn connection(
    caller: TcpStream,
    agent: String,
    seen: watch::Receiver<Passes>,
    pushes: watch::Receiver<u64>,
) {
    if *seen.borrow() == Passes::Nothing {
        return;
    }
    let Ok(agent) = TcpStream::connect(agent).await else { return };
    let (_, _) = (caller.set_nodelay(true), agent.set_nodelay(true));
    let ((from_caller, to_caller), (from_agent, to_agent)) = (caller.into_split(), agent.into_split());
    tokio::select! {
        () = pass(from_caller, to_agent, Some(pushes), seen.clone()) => {}
        () = pass(from_agent, to_caller, None, seen) => {}
    }
}

/// Waits until two pushes ended, the second of which began after now, or until nobody is to wait any more.
async fn outrun(pushes: &mut watch::Receiver<u64>, seen: &mut watch::Receiver<Passes>) {
    let before = *pushes.borrow();
    while *pushes.borrow() < before + 2 && *seen.borrow() == Passes::Slowly {
        let changed = tokio::select! {
            changed = pushes.changed() => changed,
            changed = seen.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Hands bytes on until one end is gone, or the connection has lost some. `pushes`: these are questions, and some wait.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut pushes: Option<watch::Receiver<u64>>,
    mut seen: watch::Receiver<Passes>,
) {
    let (mut some, mut lost) = (vec![0; 64 << 10], false);
    loop {
        let read = tokio::select! {
            read = from.read(&mut some) => read,
            changed = seen.changed() => {
                if changed.is_err() || lost || *seen.borrow_and_update() == Passes::Nothing {
                    return;
                }
                continue;
            }
        };
        let Ok(count @ 1..) = read else { return };
        let is_slow = *seen.borrow() == Passes::Slowly;
        if let Some(pushes) = pushes.as_mut().filter(|_| is_slow)
            && some[..count].windows(10).any(|words| words == b"/checksum ")
        {
            outrun(pushes, &mut seen).await;
        }
        let passes = *seen.borrow();
        if passes == Passes::Questions && pushes.is_none() {
            lost = true;
        } else if lost || passes == Passes::Nothing || to.write_all(&some[..count]).await.is_err() {
            return;
        }
    }
}
