//! Serves one session channel: its variables, its command and the exit status.

use super::bridge::{self, Program, Session};
use super::command::{self, Refusal};
use super::connection::Connection;
use crate::authorize::ClientCredentials;
use crate::service::requested_protocol;
use russh::server::Msg;
use russh::{Channel, ChannelMsg, ChannelReadHalf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::io::{AsyncWrite, AsyncWriteExt as _, DuplexStream};
use trued_runtime::listener::ClientAddress;
use trued_runtime::memory::{MemoryError, Reservation};

/// SSH's code for the standard error stream.
const STDERR: u32 = 1;
/// The exit status of a command that was not started.
const REFUSAL_STATUS: u32 = 1;
/// Input buffered for the bridge, in bytes.
const INPUT_BUFFER: usize = 128 * 1024;
/// Once the bridge has consumed this much of a push, the client gets a larger window.
const LARGE_PUSH_BYTES: usize = 4 * INPUT_BUFFER;
/// Input in bytes that the memory of every channel covers.
const SMALL_INPUT: usize = 16 * 1024;
/// Memory in bytes for more input: russh's window, [`INPUT_BUFFER`] and the bridge's buffers.
const INPUT_MEMORY: usize = 768 * 1024;
/// Longer values of variables are ignored.
const MAX_VARIABLE_BYTES: usize = 4_096;

/// The result of authentication.
#[derive(Clone, Default)]
pub(super) struct Login {
    /// `None` for an anonymous client.
    pub(super) credentials: Option<ClientCredentials>,
    /// One line for each rejected key.
    pub(super) rejections: String,
}

impl Login {
    /// Returns the message for a client without an accepted key. russh rejects an expired
    /// certificate by itself, so that reason is never among the rejections.
    pub(super) fn explain_rejections(&self) -> String {
        format!(
            "{}trued: no SSH key was accepted; use a registered key, or a certificate that has not \
             expired",
            self.rejections
        )
    }
}

/// How a command ended.
struct Exit {
    status: u32,
    /// A last line for standard error.
    message: Option<String>,
}

/// Runs the channel's command and closes the channel.
pub(super) async fn serve(connection: Arc<Connection>, login: Login, channel: Channel<Msg>) {
    let (mut reader, writer) = channel.split();
    let Some(request) = read_request(&connection, &login, &mut reader).await else { return };
    let _command = connection.start_command();
    let server = &connection.server;
    let mut stderr = Box::pin(writer.make_writer_ext(Some(STDERR)));
    let Exit { status, message } = match request {
        Ok(session) => {
            let stdout = Box::pin(writer.make_writer());
            run_session(&connection, &login, session, reader, stdout, &mut stderr).await
        }
        Err(refusal) => {
            drop(reader);
            server.metrics.count_command("refused");
            Exit { status: REFUSAL_STATUS, message: Some(format!("trued: {refusal}")) }
        }
    };

    // These calls fail only if the client is gone.
    if let Some(message) = message {
        let line = message + "\n";
        let write = stderr.write_all(line.as_bytes());
        let _ = tokio::time::timeout(server.settings.send_timeout, write).await;
    }
    let _ = writer.exit_status(status).await;
    let _ = writer.eof().await;
    let _ = writer.close().await;
}

async fn run_session(
    connection: &Connection,
    login: &Login,
    session: Session,
    reader: ChannelReadHalf,
    stdout: impl AsyncWrite + Send + Unpin,
    stderr: impl AsyncWrite + Send + Unpin,
) -> Exit {
    let server = &connection.server;
    let program = session.program;
    let (sink, stdin) = tokio::io::duplex(INPUT_BUFFER);
    let run = bridge::run(server.service.clone(), session, stdin, stdout, stderr);
    let mut memory = connection.memory.empty();
    let mut exit = tokio::select! {
        status = Box::pin(run) => Exit { status, message: None },
        Err(error) = forward_input(connection, reader, sink, &mut memory, program) => {
            Exit { status: bridge::FAILURE_STATUS, message: Some(format!("fatal: {error}")) }
        }
    };
    server.metrics.count_command(if exit.status == 0 { "succeeded" } else { "failed" });

    // A user whose keys were all rejected may not know that the connection is anonymous.
    let fell_back = login.credentials.is_none() && !login.rejections.is_empty();
    if exit.status != 0 && fell_back {
        exit.message.get_or_insert_with(|| login.explain_rejections());
    }
    exit
}

/// Reads variables until the client requests a program. Returns `None` if the channel ends first.
async fn read_request(
    connection: &Connection,
    login: &Login,
    reader: &mut ChannelReadHalf,
) -> Option<Result<Session, Refusal>> {
    let mut protocol = None;
    let mut route_override = None;
    let line = loop {
        match reader.wait().await? {
            ChannelMsg::SetEnv { variable_name: name, variable_value: value, .. }
                if value.len() <= MAX_VARIABLE_BYTES =>
            {
                match name.as_str() {
                    "GIT_PROTOCOL" => protocol = requested_protocol(&value),
                    "TRUED_ROUTE" if !value.is_empty() => route_override = Some(value),
                    _ => {}
                }
            }
            ChannelMsg::Exec { command, .. } => break command,
            ChannelMsg::RequestShell { .. } => return Some(Err(Refusal::Shell)),
            ChannelMsg::RequestSubsystem { .. } => return Some(Err(Refusal::Subsystem)),
            _ => {}
        }
    };

    if connection.server.tasks.token().is_cancelled() {
        return Some(Err(Refusal::ShuttingDown));
    }
    Some(command::parse(&line).map(|command| Session {
        program: command.program,
        name: command.name,
        credentials: login.credentials.clone(),
        address: ClientAddress(connection.address).network(),
        memory: connection.memory.clone(),
        protocol,
        route_override,
        base_url: connection.server.settings.url.clone(),
        send_timeout: connection.server.settings.send_timeout,
        max_inflated_size: connection.server.max_inflated_size,
    }))
}

/// Copies the client's data to the bridge. While the bridge does not read, the channel's window
/// closes, and the connection still answers keepalives.
///
/// The bridge cannot read the channel itself. During a download, unread window adjustments would
/// fill russh's queue, and the client's next message would then block the whole connection.
async fn forward_input(
    connection: &Connection,
    mut reader: ChannelReadHalf,
    mut sink: DuplexStream,
    memory: &mut Reservation,
    program: Program,
) -> Result<(), MemoryError> {
    let mut forwarded = 0_usize;
    while let Some(message) = reader.wait().await {
        match message {
            ChannelMsg::Data { data } => {
                forwarded = forwarded.saturating_add(data.len());
                if forwarded > SMALL_INPUT {
                    memory.grow_to(INPUT_MEMORY)?;
                }
                if sink.write_all(&data).await.is_err() {
                    break;
                }
                if program == Program::ReceivePack && forwarded >= LARGE_PUSH_BYTES {
                    connection.is_uploading.store(true, Ordering::Relaxed);
                }
            }
            ChannelMsg::Eof => break,
            _ => {}
        }
    }
    Ok(())
}
