//! Forwards the ports of `allow`, such as a database's, and makes each exchange a point.
//!
//! An exchange begins when the program sends something after it has received something, or first.
//! That fits any protocol of requests and responses, so none is parsed.

use std::time::Instant;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use super::processes::ProcessId;
use super::{Run, listen, tree};
use crate::launch::port_socket;
use crate::observation::Mark;
use crate::plan::{Fault, Site};

const CHUNK_BYTES: usize = 64 << 10;
/// A story shows an exchange only if it has one of these, because others may contain a password.
const STATEMENTS: [&str; 7] =
    ["select ", "insert ", "update ", "delete ", "begin", "commit", "rollback"];

impl Run {
    /// Gives each allowed port its usual number inside the namespace.
    pub(super) async fn open_allowed_ports(&'static self) -> Result<()> {
        for &port in self.file.allowed_ports.iter().filter(|_| self.is_isolated) {
            listen(port, move |stream| self.forward(self.owner_of(&stream, port), port, stream))
                .await
                .with_context(|| format!("cannot forward port {port}"))?;
        }
        Ok(())
    }

    /// Opens a port at which one process reaches an allowed port.
    pub(super) async fn open_port(&'static self, process: ProcessId, port: u16) -> Result<u16> {
        listen(0, move |stream| self.forward(Some(process), port, stream)).await
    }

    /// `None` for a connection of `setup` or `state`.
    fn owner_of(&self, stream: &TcpStream, port: u16) -> Option<ProcessId> {
        let client_port = stream.peer_addr().ok()?.port();
        let state = self.lock();
        let owner =
            state.live_processes().find(|(_, it)| tree::has_connection(it.pid, client_port, port));
        owner.map(|(id, _)| id)
    }

    async fn forward(
        &'static self,
        owner: Option<ProcessId>,
        port: u16,
        mut client: TcpStream,
    ) -> Result<()> {
        let mut server = UnixStream::connect(port_socket(&self.directory, port)).await?;
        let Some(process) = owner else {
            return Ok(tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)?);
        };

        let (mut request, mut response) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
        let mut is_awaiting = false;
        let mut fault = None;
        loop {
            tokio::select! {
                length = client.read(&mut request) => {
                    let Ok(length @ 1..) = length else { break };
                    if !std::mem::replace(&mut is_awaiting, true) {
                        fault = self.begin_exchange(process, port, &request[..length]).await?;
                    }
                    if fault == Some(Fault::LostRequest) {
                        break;
                    }
                    server.write_all(&request[..length]).await?;
                }
                length = server.read(&mut response) => {
                    let Ok(length @ 1..) = length else { break };
                    is_awaiting = false;
                    self.lock().port_request = None;
                    if matches!(fault, Some(Fault::LostResponse | Fault::KillAfter)) {
                        break;
                    }
                    client.write_all(&response[..length]).await?;
                }
            }
        }

        // The last message of a connection may have no response, so its end counts as one.
        self.lock().port_request.take_if(|_| is_awaiting);
        match fault {
            Some(Fault::KillAfter) => {
                self.tell_of(process, Mark::Fault, "is killed");
                self.kill(process, None);
            }
            Some(Fault::LostResponse) => {
                self.tell_of(process, Mark::Fault, "gets no response: the connection breaks");
            }
            _ => {}
        }
        Ok(())
    }

    /// An exchange is no event, because a program may poll its database for ever.
    async fn begin_exchange(
        &'static self,
        process: ProcessId,
        port: u16,
        request: &[u8],
    ) -> Result<Option<Fault>> {
        let command = self.lock().processes[process].command;
        let fault = self.reach(process, Site::Port { port, command }, false).await?;

        let statement = statement(request).map(|text| format!("`{}`", self.excerpt(&text)));
        let subject = format!("{} to port {port}", statement.as_deref().unwrap_or("a message"));
        match fault {
            Some(Fault::LostRequest) => {
                self.tell_of(
                    process,
                    Mark::Fault,
                    format!("cannot send {subject}: the connection breaks"),
                );
                return Ok(fault);
            }
            Some(Fault::Duplicate) => {
                let _call = self.open_call();
                self.hold_for_duplicate(process, &subject).await;
            }
            Some(Fault::Freeze) => {
                self.hold_frozen(process, &format!("just before {subject}")).await
            }
            _ => {}
        }

        if fault.is_some() || (statement.is_some() && self.lock().is_serving(process)) {
            self.tell_of(process, Mark::Plain, format!("sends {subject}"));
        }
        self.lock().port_request = Some(Instant::now());
        Ok(fault)
    }
}

/// The SQL statement in a message, if it shows one.
fn statement(message: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(&message[..message.len().min(1_024)]);
    let lower = text.to_ascii_lowercase();
    let start = STATEMENTS.iter().filter_map(|verb| lower.find(verb)).min()?;
    text[start..].split('\0').next().map(str::to_owned)
}
