//! As little of HTTP/1.1 as a load generator needs. A full client would take CPU time from the
//! servers that are measured.

use anyhow::{Result, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

pub(crate) struct HttpStream(BufReader<TcpStream>);

impl HttpStream {
    pub(crate) fn new(stream: TcpStream) -> Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(crate) async fn connect(port: u16) -> Result<Self> {
        Self::new(TcpStream::connect(("127.0.0.1", port)).await?)
    }

    pub(crate) async fn send(&mut self, message: &str) -> Result<()> {
        Ok(self.0.get_mut().write_all(message.as_bytes()).await?)
    }

    /// Reads a request or a response with a `Content-Length`. Returns its first line and its body.
    pub(crate) async fn read(&mut self) -> Result<(String, Vec<u8>)> {
        let mut first = String::new();
        self.0.read_line(&mut first).await?;

        let mut line = String::new();
        let mut length = 0;
        while line != "\r\n" {
            line.clear();
            ensure!(self.0.read_line(&mut line).await? > 0, "the connection was closed");
            if let Some((name, value)) = line.split_once(':')
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse()?;
            }
        }

        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await?;
        Ok((first, body))
    }

    /// Sends a request, and returns the body of the response. Any status but 200 is an error.
    pub(crate) async fn exchange(&mut self, request: &str) -> Result<Vec<u8>> {
        self.send(request).await?;
        let (status, body) = self.read().await?;
        ensure!(
            status.contains(" 200"),
            "{}: {}",
            status.trim_end(),
            String::from_utf8_lossy(&body)
        );
        Ok(body)
    }
}
