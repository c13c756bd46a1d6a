//! Runs work on Tokio's blocking thread pool.

use std::any::Any;

use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// Starts `work` at once, and returns its result. Dropping the future does not stop it.
///
/// Unlike [`tokio::task::spawn_blocking`], this does not compile Tokio's task machinery again for
/// each closure.
///
/// # Errors
/// Fails if `work` panics, or if the runtime stops before it starts.
pub fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send {
    join(spawn(Box::new(|| Box::new(work()))))
}

fn spawn(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}

async fn join<T: 'static>(task: JoinHandle<Output>) -> Result<T, JoinError> {
    let Ok(output) = task.await?.downcast() else { unreachable!("`run` boxes a `T`") };
    Ok(*output)
}
