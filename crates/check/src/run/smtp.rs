//! The stand-in for a mail server. It accepts any login, and recognises no repeats.

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::ledger::Call;
use super::processes::ProcessId;
use super::providers::BODY_BYTES_MAX;
use super::{Run, listen};
use crate::file::MAIL;

struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn send(&mut self, reply: &str) -> Result<()> {
        Ok(self.0.write_all(format!("{reply}\r\n").as_bytes()).await?)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = Vec::new();
        (&mut self.0).take(BODY_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
        ensure!(line.ends_with(b"\n"), "the connection has ended");
        Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
    }

    /// Reads a mail, and returns its subject.
    async fn subject(&mut self) -> Result<String> {
        let mut subject = String::new();
        let (mut is_in_head, mut is_in_subject) = (true, false);
        loop {
            let line = self.line().await?;
            if line == "." {
                return Ok(subject);
            }

            // A header may continue on indented lines.
            is_in_head &= !line.is_empty();
            match line.split_once(':') {
                _ if !is_in_head => {}
                _ if line.starts_with([' ', '\t']) => subject.extend(is_in_subject.then_some(line)),
                Some((name, text)) if name.eq_ignore_ascii_case("subject") => {
                    (subject, is_in_subject) = (text.trim().to_owned(), true);
                }
                _ => is_in_subject = false,
            }
        }
    }
}

impl Run {
    /// Opens a port at which one process reaches the mail server.
    pub(super) async fn open_smtp(&'static self, process: ProcessId) -> Result<u16> {
        listen(0, move |stream| self.serve_smtp(process, Connection(BufReader::new(stream)))).await
    }

    async fn serve_smtp(&'static self, process: ProcessId, mut client: Connection) -> Result<()> {
        let mut recipients = Vec::new();
        client.send("220 localhost").await?;

        loop {
            let line = client.line().await?;
            let words = Vec::from_iter(line.split_whitespace().map(str::to_uppercase));
            let reply = match &Vec::from_iter(words.iter().map(String::as_str))[..] {
                ["EHLO", ..] => "250-localhost\r\n250-8BITMIME\r\n250-SMTPUTF8\r\n250 AUTH PLAIN",
                ["AUTH", "PLAIN"] => {
                    client.send("334 ").await?;
                    client.line().await?;
                    "235 OK"
                }
                ["AUTH", ..] => "235 OK",
                ["STARTTLS"] => {
                    self.refuse(
                        "the mail server of a check has no TLS: turn off STARTTLS".to_owned(),
                    );
                    "454 No TLS"
                }
                ["RCPT", ..] => {
                    recipients.extend(line.split(['<', '>']).nth(1).map(str::to_owned));
                    "250 OK"
                }
                ["MAIL" | "RSET", ..] => {
                    recipients.clear();
                    "250 OK"
                }
                ["DATA"] => {
                    client.send("354 Continue").await?;
                    self.serve_mail(process, &mut client, recipients.join(", ")).await?
                }
                ["QUIT"] => return client.send("221 Bye").await,
                _ => "250 OK",
            };
            client.send(reply).await?;
        }
    }

    async fn serve_mail(
        &'static self,
        process: ProcessId,
        client: &mut Connection,
        to: String,
    ) -> Result<&'static str> {
        let fields = [("to".to_owned(), to), ("subject".to_owned(), client.subject().await?)];
        let call = Call { route: MAIL, fields: fields.into(), ..Call::default() };

        // A client that gives up hangs up, or sends QUIT.
        let reply = tokio::select! {
            biased;
            reply = self.serve_call(process, call) => reply,
            _ = client.0.fill_buf() => None,
        };
        let reply = reply.context("the connection breaks")?;
        Ok(if reply.status == 200 { "250 OK" } else { "451 Try again later" })
    }
}
