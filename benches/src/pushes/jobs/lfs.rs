//! The jobs of Git LFS. Stock git has none, so it stores the same files as blobs.

use std::path::Path;

use tempfile::TempDir;

use super::{Jobs, mean};
use crate::herd::fleet::stdout_of;
use crate::pushes::writers::git;

impl Jobs {
    pub(super) async fn lfs(&mut self) -> anyhow::Result<()> {
        for (name, count, size) in [("200 small", 200, 16 << 10), ("2 large", 2, 32 << 20)] {
            let repository = format!("lfs-{count}");
            self.fleet.cli(["repo", "create", &repository])?;
            let url = self.fleet.repository_field(&repository, "/clone_url")?;
            let stock_url = self.stock.create_checked(&repository)?;
            let scratch = TempDir::new()?;
            let [tracked, plain] = ["tracked", "plain"].map(|name| scratch.path().join(name));
            commit_files(&tracked, count, size, &["lfs install --local", "lfs track *.bin"])?;
            commit_files(&plain, count, size, &[])?;

            self.fleet.wait_until_idle().await?;
            let push = |from, url| run(from, &format!("push -q {url} main"));
            let cost = self.on_fleet(1, async || push(&tracked, &url)).await?;
            let stock =
                mean(1, || self.stock.cpu_time(), async || push(&plain, &stock_url)).await?;
            self.record(&format!("push of {name} LFS files"), "git receive-pack", cost, stock);

            self.fleet.wait_until_idle().await?;
            let clone = |url, to| run(scratch.path(), &format!("clone -q -b main {url} {to}"));
            let download = async || {
                clone(&url, "pointers")?;
                run(&scratch.path().join("pointers"), "lfs fetch")
            };
            let cost = self.on_fleet(1, download).await?;
            let stock =
                mean(1, || self.stock.cpu_time(), async || clone(&stock_url, "blobs")).await?;
            self.record(&format!("clone of {name} LFS files"), "git upload-pack", cost, stock);
        }
        Ok(())
    }
}

/// Creates a repository, runs the commands of `setup` in it, and commits incompressible files.
fn commit_files(path: &Path, count: u32, size: usize, setup: &[&str]) -> anyhow::Result<()> {
    std::fs::create_dir(path)?;
    run(path, "init -q -b main")?;
    setup.iter().try_for_each(|command| run(path, command))?;
    let mut random = blake3::Hasher::new().finalize_xof();
    let mut content = vec![0; size];
    for number in 0..count {
        random.fill(&mut content);
        std::fs::write(path.join(format!("{number}.bin")), &content)?;
    }
    run(path, "add .")?;
    run(path, "-c user.name=bench -c user.email=bench@example.org commit -q -m files")
}

/// Spaces separate the `arguments`.
fn run(directory: &Path, arguments: &str) -> anyhow::Result<()> {
    stdout_of(git(directory).args(arguments.split(' '))).map(drop)
}
