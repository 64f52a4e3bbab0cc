//! As little of ZooKeeper's protocol as training needs. The records are those of ZooKeeper's
//! `zookeeper.jute`.

use super::VALUE_BYTES;
use crate::load::Load;
use anyhow::{Result, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

const CREATE: i32 = 1;
const DELETE: i32 = 2;
const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const GET_CHILDREN: i32 = 8;

/// The id in a frame that carries a watch's event instead of a response.
const EVENT_XID: i32 = -1;
const ANY_VERSION: i32 = -1;
const ALL_PERMISSIONS: i32 = 31;
const SESSION_TIMEOUT_MS: i32 = 30_000;

/// A session that creates, reads, watches, changes and deletes one znode.
pub(super) struct Session {
    stream: BufReader<TcpStream>,
    path: String,
    xid: i32,
}

impl Session {
    pub(super) async fn open(port: u16, caller: usize) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let path = format!("/train-{caller}");
        let mut session = Self { stream: BufReader::new(stream), path, xid: 0 };

        let mut connect = Vec::new();
        connect.put_i32(0); // the protocol's version
        connect.put_i64(0); // the last zxid seen
        connect.put_i32(SESSION_TIMEOUT_MS);
        connect.put_i64(0); // no earlier session
        put_buffer(&mut connect, &[0; 16]); // and so no password
        session.send(&connect).await?;
        session.receive().await?;
        Ok(session)
    }

    async fn send(&mut self, record: &[u8]) -> Result<()> {
        let mut frame = Vec::new();
        put_buffer(&mut frame, record);
        Ok(self.stream.get_mut().write_all(&frame).await?)
    }

    async fn receive(&mut self) -> Result<Bytes> {
        let mut record = vec![0; self.stream.read_u32().await? as usize];
        self.stream.read_exact(&mut record).await?;
        Ok(record.into())
    }

    /// Makes a request about the session's znode. `fields` follow its path.
    async fn call(&mut self, operation: i32, fields: &[u8]) -> Result<()> {
        self.xid += 1;
        let mut request = Vec::new();
        request.put_i32(self.xid);
        request.put_i32(operation);
        put_buffer(&mut request, self.path.as_bytes());
        request.put_slice(fields);
        self.send(&request).await?;

        let mut response = self.receive().await?;
        while response.try_get_i32()? == EVENT_XID {
            response = self.receive().await?;
        }
        let _zxid = response.try_get_i64()?;
        let code = response.try_get_i32()?;
        ensure!(code == 0, "operation {operation} has failed with the code {code}");
        Ok(())
    }
}

impl Load for Session {
    async fn operate(&mut self) -> Result<()> {
        let mut data = Vec::new();
        put_buffer(&mut data, &[b'x'; VALUE_BYTES]);

        let mut create = data.clone();
        create.put_i32(1); // the length of the access list
        create.put_i32(ALL_PERMISSIONS);
        put_buffer(&mut create, b"world");
        put_buffer(&mut create, b"anyone");
        create.put_i32(0); // a persistent znode
        self.call(CREATE, &create).await?;

        // Only the last read leaves a watch, which the change then fires.
        self.call(EXISTS, &[0]).await?;
        self.call(GET_CHILDREN, &[0]).await?;
        self.call(GET_DATA, &[1]).await?;

        data.put_i32(ANY_VERSION);
        self.call(SET_DATA, &data).await?;
        self.call(DELETE, &ANY_VERSION.to_be_bytes()).await
    }
}

fn put_buffer(record: &mut Vec<u8>, bytes: &[u8]) {
    record.put_u32(bytes.len() as u32);
    record.put_slice(bytes);
}
