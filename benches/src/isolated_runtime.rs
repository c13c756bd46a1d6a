//! Runs a component on its own threads, as a separate process would, so that its CPU time can be
//! measured.

use super::cpu;
use std::future::Future;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

/// A dedicated Tokio runtime for one component.
#[derive(Debug)]
pub struct IsolatedRuntime {
    name: &'static str,
    handle: Handle,
    runtime: Option<Runtime>,
}

impl IsolatedRuntime {
    /// Starts a runtime whose threads have this name. The kernel truncates it to 15 bytes.
    pub fn new(name: &'static str) -> std::io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        // The CPU time of a thread that has exited could no longer be read.
        builder.thread_name(name).thread_keep_alive(Duration::from_hours(24));
        let runtime = builder.enable_all().build()?;
        Ok(Self { name, handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Runs a future on this runtime. Tasks that it spawns run there too.
    pub async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<T> {
        self.handle.spawn(future).await?
    }

    /// CPU time used so far.
    pub fn cpu_time(&self) -> Duration {
        cpu::thread_cpu_time(self.name)
    }
}

impl Drop for IsolatedRuntime {
    /// Shuts down in the background, because blocking is not allowed inside a runtime and no work
    /// remains.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[tokio::test]
    async fn cpu_time_is_attributed_to_its_runtime() {
        let busy = IsolatedRuntime::new("apart-busy").unwrap();
        let idle = IsolatedRuntime::new("apart-idle").unwrap();
        let deadline = Instant::now() + Duration::from_mins(1);
        while busy.cpu_time() < Duration::from_millis(50) {
            assert!(
                Instant::now() < deadline,
                "only {:?} of CPU time in a minute",
                busy.cpu_time()
            );
            let computed =
                busy.run(async { Ok((0..1_000_000_u64).fold(0, |sum, n| sum ^ (n * n))) });
            std::hint::black_box(computed.await.unwrap());
        }
        assert!(idle.cpu_time() < busy.cpu_time());
    }
}
