//! A private Redis server that tests can pause, fill, flush and kill.

use super::process::Process;
use super::{secs, wait_until};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

/// A server's port and directory and, while it runs, its process.
pub struct Redis {
    pub port: u16,
    /// Listen address; loopback by default.
    pub address: String,
    directory: tempfile::TempDir,
    server: Option<Process>,
}

impl Redis {
    /// Allocates a port and directory without starting the server. Returns `None` if Redis is not
    /// installed.
    pub fn prepare() -> Option<Self> {
        let installed = Command::new("redis-server").arg("--version").output().is_ok();
        installed.then(|| Self {
            port: super::port::free_port(),
            address: "127.0.0.1".to_owned(),
            directory: tempfile::tempdir().expect("create directory"),
            server: None,
        })
    }

    pub fn url(&self) -> String {
        format!("redis://{}:{}", self.address, self.port)
    }

    /// Starts an empty server and waits until it responds.
    pub fn start(&mut self) {
        let mut command = Command::new("redis-server");
        let port = self.port.to_string();
        command.args(["--bind", &self.address, "--protected-mode", "no", "--port", &port]);
        command.args(["--save", "", "--appendonly", "no", "--dir"]);
        command.arg(self.directory.path());
        self.server = Some(Process::start(&mut command));
        wait_until("redis responds", secs(20), || match self.send("PING").as_deref() {
            Some("+PONG\r\n") => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// Starts a TLS-only server with the given certificate directory and password.
    pub fn start_tls(&mut self, certificates: &std::path::Path, password: &str) {
        let mut command = Command::new("redis-server");
        let port = self.port.to_string();
        command.args(["--bind", "127.0.0.1", "--port", "0", "--tls-port", &port, "--save", ""]);
        command
            .args(["--requirepass", password, "--tls-auth-clients", "no", "--dir"])
            .arg(self.directory.path());
        for (option, file) in [
            ("--tls-cert-file", "server.pem"),
            ("--tls-key-file", "server.key"),
            ("--tls-ca-cert-file", "ca.pem"),
        ] {
            command.arg(option).arg(certificates.join(file));
        }
        let mut server = Process::start(&mut command);
        server.wait_for_output("Ready to accept connections", secs(20));
        self.server = Some(server);
    }

    pub fn kill(&mut self) {
        self.server.take().expect("redis is not running").kill();
    }

    /// Sends an inline command, whose arguments cannot contain spaces. Returns the raw reply, or
    /// `None` if there is none.
    pub fn send(&self, command: &str) -> Option<String> {
        let mut stream = TcpStream::connect((self.address.as_str(), self.port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        stream.write_all(format!("{command}\r\n").as_bytes()).ok()?;
        let mut reply = [0; 4096];
        let length = stream.read(&mut reply).ok()?;
        Some(String::from_utf8_lossy(&reply[..length]).into_owned())
    }

    /// Sends a command that must return `OK`.
    pub fn send_ok(&self, command: &str) {
        assert_eq!(self.send(command).as_deref(), Some("+OK\r\n"), "{command}");
    }
}
