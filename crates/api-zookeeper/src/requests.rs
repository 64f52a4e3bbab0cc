//! Decodes requests, and encodes frames, events and the responses to writes.
//!
//! A response is an error code followed by a body. The response to a failed request has only the
//! code.

use tenure_machine::{NewZnode, TreeChange, TreeReply, TreeResult, ZnodeError, ZnodeLifetime};
use tenure_runtime::watch::znode_watches::{
    CHILDREN, DATA, EventKind, PERSISTENT, RECURSIVE, WatchKinds,
};

use crate::jute::{Malformed, Reader, Write as _};

macro_rules! opcodes {
    ($($name:ident = $number:literal,)*) => {
        /// ZooKeeper's opcodes.
        pub mod op {
            $(pub const $name: i32 = $number;)*
        }

        /// The name and the opcode of each request. No other opcode is served.
        pub const OPCODES: &[(&str, i32)] = &[$((stringify!($name), $number),)*];
    };
}

opcodes! {
    CREATE = 1,
    DELETE = 2,
    EXISTS = 3,
    GET_DATA = 4,
    SET_DATA = 5,
    GET_ACL = 6,
    SET_ACL = 7,
    GET_CHILDREN = 8,
    SYNC = 9,
    PING = 11,
    GET_CHILDREN2 = 12,
    CHECK = 13,
    MULTI = 14,
    CREATE2 = 15,
    RECONFIG = 16,
    CHECK_WATCHES = 17,
    REMOVE_WATCHES = 18,
    CREATE_CONTAINER = 19,
    CREATE_TTL = 21,
    MULTI_READ = 22,
    AUTH = 100,
    SET_WATCHES = 101,
    SASL = 102,
    GET_EPHEMERALS = 103,
    GET_ALL_CHILDREN_NUMBER = 104,
    SET_WATCHES2 = 105,
    ADD_WATCH = 106,
    WHO_AM_I = 107,
    CLOSE = -11,
}

/// The code of a successful response.
pub(crate) const OK: i32 = 0;

/// ZooKeeper error codes that do not come from the state machine.
pub(crate) const RUNTIME_INCONSISTENCY: i32 = -2;
pub(crate) const MARSHALLING: i32 = -5;
pub(crate) const UNIMPLEMENTED: i32 = -6;
pub(crate) const BAD_ARGUMENTS: i32 = -8;
pub const NO_NODE: i32 = -101;
pub const NO_AUTH: i32 = -102;
pub const AUTH_FAILED: i32 = -115;
pub(crate) const NO_WATCHER: i32 = -121;
pub(crate) const LOGIN_REQUIRED: i32 = -124;

/// The reserved xid that marks a frame as a watch event.
const EVENT: i32 = -1;

pub(crate) enum DecodedRequest {
    /// Respond with only this error code.
    Respond(i32),
    /// Respond with this error code, and then close the connection.
    Refuse(i32),
    Read(ReadRequest),
    Write(Vec<TreeChange>, WriteKind),
    /// A `sync`: brings this member up to date, and then sends this encoded response.
    Sync(Vec<u8>),
    /// An `addauth digest` request with its `user:password`.
    Digest(Vec<u8>),
    /// An `addauth x509` request, which only checks that the client has a certificate.
    X509,
    /// A token of a SASL login.
    Sasl(Vec<u8>),
    Ping,
    Close,
}

/// A request that this member serves from its local state.
pub(crate) enum ReadRequest {
    /// A read of one znode. `number` is the opcode.
    Node {
        number: i32,
        path: Box<str>,
        watches: bool,
    },
    Many(Vec<(i32, Box<str>)>),
    /// Lists the session's ephemeral znodes whose paths have this prefix.
    Ephemerals(Box<str>),
    WhoAmI,
    /// Restores the watches of the client's previous connection, on which it had received all
    /// events up to `seen`.
    SetWatches {
        seen: u64,
        watches: Vec<(Box<str>, RestoredWatch)>,
    },
    AddWatch(Box<str>, WatchKinds),
    RemoveWatch {
        path: Box<str>,
        kinds: WatchKinds,
        only_checks: bool,
    },
}

/// The type of a watch that is restored, which determines the events that it may have missed.
#[derive(Clone, Copy)]
pub(crate) enum RestoredWatch {
    Data,
    Creation,
    Children,
    /// A persistent watch is only set again, without events for missed changes.
    Persistent(WatchKinds),
}

impl RestoredWatch {
    pub(crate) fn kinds(self) -> WatchKinds {
        match self {
            Self::Data | Self::Creation => DATA,
            Self::Children => CHILDREN,
            Self::Persistent(kinds) => kinds,
        }
    }
}

/// The opcode of a write, or the opcodes of a `multi`. They determine the format of the response.
pub(crate) enum WriteKind {
    One(i32),
    Many(Vec<i32>),
}

pub(crate) fn code_only(code: i32) -> Vec<u8> {
    code.to_be_bytes().to_vec()
}

pub(crate) fn code(error: ZnodeError) -> i32 {
    -(match error {
        ZnodeError::Unimplemented => 6,
        ZnodeError::BadArguments => 8,
        ZnodeError::NoNode => 101,
        ZnodeError::NoAuth => 102,
        ZnodeError::BadVersion => 103,
        ZnodeError::NoChildrenForEphemerals => 108,
        ZnodeError::NodeExists => 110,
        ZnodeError::NotEmpty => 111,
        ZnodeError::InvalidAcl => 114,
    })
}

/// Appends a frame. `put_body` appends the error code and the response body.
pub(crate) fn put_frame(
    out: &mut Vec<u8>,
    xid: i32,
    zxid: i64,
    put_body: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.int(0);
    out.int(xid);
    out.long(zxid);
    put_body(out);
    let len = (out.len() - start - 4) as i32;
    out[start..start + 4].copy_from_slice(&len.to_be_bytes());
}

pub(crate) fn put_event(out: &mut Vec<u8>, kind: EventKind, path: &str, zxid: i64) {
    /// The `SyncConnected` value of `KeeperState`, the connection state that watch events carry.
    const CONNECTED: i32 = 3;
    put_frame(out, EVENT, zxid, |out| {
        out.int(0);
        out.int(match kind {
            EventKind::Created => 1,
            EventKind::Deleted => 2,
            EventKind::DataChanged => 3,
            EventKind::ChildrenChanged => 4,
        });
        out.int(CONNECTED);
        out.text(path);
    });
}

/// Decodes any bytes as an opcode and its request, for the fuzzer.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let r = &mut Reader(input);
    let _ = r.int().and_then(|number| decode(number, r));
}

/// Decodes the body of a request with the opcode `number`.
pub(crate) fn decode(number: i32, r: &mut Reader<'_>) -> Result<DecodedRequest, Malformed> {
    Ok(match number {
        // Like ZooKeeper, close the connection after an unknown opcode.
        _ if !OPCODES.iter().any(|(_, known)| *known == number) => {
            DecodedRequest::Refuse(UNIMPLEMENTED)
        }
        op::PING => DecodedRequest::Ping,
        op::CLOSE => DecodedRequest::Close,

        op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
            match create(number, r)? {
                Some(create) => DecodedRequest::Write(vec![create], WriteKind::One(number)),
                None => DecodedRequest::Respond(BAD_ARGUMENTS),
            }
        }
        op::DELETE | op::SET_DATA | op::SET_ACL | op::CHECK => {
            DecodedRequest::Write(vec![change(number, r)?], WriteKind::One(number))
        }
        op::MULTI => multi(r)?,

        op::MULTI_READ => DecodedRequest::Read(multi_read(r)?),
        op::EXISTS | op::GET_DATA | op::GET_CHILDREN | op::GET_CHILDREN2 => {
            DecodedRequest::Read(ReadRequest::Node {
                number,
                path: r.text()?.into(),
                watches: r.flag()?,
            })
        }
        op::GET_ACL | op::GET_ALL_CHILDREN_NUMBER => DecodedRequest::Read(ReadRequest::Node {
            number,
            path: r.text()?.into(),
            watches: false,
        }),
        op::GET_EPHEMERALS => DecodedRequest::Read(ReadRequest::Ephemerals(r.text()?.into())),
        op::WHO_AM_I => DecodedRequest::Read(ReadRequest::WhoAmI),

        op::SYNC => {
            let mut out = code_only(OK);
            out.text(r.text()?);
            DecodedRequest::Sync(out)
        }
        op::AUTH => match (r.int()?, r.text()?, r.bytes()?) {
            (_, "digest", credentials) => {
                DecodedRequest::Digest(credentials.unwrap_or_default().to_vec())
            }
            (_, "x509", _) => DecodedRequest::X509,
            // These schemes need no credentials: the client's address is already known.
            (_, "ip" | "world", _) => DecodedRequest::Respond(OK),
            _ => DecodedRequest::Refuse(AUTH_FAILED),
        },

        op::SET_WATCHES | op::SET_WATCHES2 => DecodedRequest::Read(set_watches(number, r)?),
        op::ADD_WATCH => match (r.text()?.into(), r.int()?) {
            (path, 0) => DecodedRequest::Read(ReadRequest::AddWatch(path, PERSISTENT)),
            (path, 1) => DecodedRequest::Read(ReadRequest::AddWatch(path, RECURSIVE)),
            _ => DecodedRequest::Respond(BAD_ARGUMENTS),
        },
        op::CHECK_WATCHES | op::REMOVE_WATCHES => DecodedRequest::Read(remove_watch(number, r)?),

        op::SASL => DecodedRequest::Sasl(r.bytes()?.unwrap_or_default().to_vec()),
        // The only other known opcode is `reconfig`.
        _ => DecodedRequest::Respond(UNIMPLEMENTED),
    })
}

/// Decodes the watches that a client restores after it reconnects: the last zxid that it saw, and a
/// list of paths for each kind of watch.
fn set_watches(number: i32, r: &mut Reader<'_>) -> Result<ReadRequest, Malformed> {
    let seen = r.long()?.max(0) as u64;

    let mut watches = Vec::new();
    for kind in [RestoredWatch::Data, RestoredWatch::Creation, RestoredWatch::Children] {
        watches.extend(r.list(|r| Ok((r.text()?.into(), kind)))?);
    }
    if number == op::SET_WATCHES2 {
        for kind in [PERSISTENT, RECURSIVE].map(RestoredWatch::Persistent) {
            watches.extend(r.list(|r| Ok((r.text()?.into(), kind)))?);
        }
    }
    Ok(ReadRequest::SetWatches { seen, watches })
}

/// Decodes a request to remove the watches on a path, or only to check that they exist.
fn remove_watch(number: i32, r: &mut Reader<'_>) -> Result<ReadRequest, Malformed> {
    let path = r.text()?.into();
    // The values of ZooKeeper's `WatcherType`.
    let kinds = match r.int()? {
        1 => CHILDREN,
        2 => DATA,
        3 => CHILDREN | DATA | PERSISTENT | RECURSIVE,
        4 => PERSISTENT,
        5 => RECURSIVE,
        _ => 0,
    };
    Ok(ReadRequest::RemoveWatch { path, kinds, only_checks: number == op::CHECK_WATCHES })
}

/// Decodes a create request. Returns `None` if the flags are unknown, or need a TTL that the
/// request lacks.
fn create(number: i32, r: &mut Reader<'_>) -> Result<Option<TreeChange>, Malformed> {
    let path = r.text()?.into();
    let data = r.bytes()?.map(Into::into);
    let acl = r.acl()?;
    let flags = r.int()?;
    let ttl = if number == op::CREATE_TTL { r.long()? } else { 0 };

    let (lifetime, is_sequential) = match flags {
        0 | 2 => (ZnodeLifetime::UntilDeleted, flags == 2),
        1 | 3 => (ZnodeLifetime::Session, flags == 3),
        4 => (ZnodeLifetime::Children, false),
        5 | 6 if ttl > 0 => (ZnodeLifetime::Unused(ttl as u64), flags == 6),
        _ => return Ok(None),
    };
    Ok(Some(TreeChange::Create(NewZnode { path, data, acl, lifetime, is_sequential })))
}

fn change(number: i32, r: &mut Reader<'_>) -> Result<TreeChange, Malformed> {
    let path = r.text()?.into();
    Ok(match number {
        op::SET_DATA => {
            TreeChange::SetData { path, data: r.bytes()?.map(Into::into), version: r.int()? }
        }
        op::SET_ACL => TreeChange::SetAcl { path, acl: r.acl()?, version: r.int()? },
        op::DELETE => TreeChange::Delete { path, version: r.int()? },
        op::CHECK => TreeChange::Check { path, version: r.int()? },
        _ => return Err(Malformed),
    })
}

/// Reads the header of the next operation in a `multi`. Returns its opcode, or `None` at the end
/// marker.
fn next_part(r: &mut Reader<'_>) -> Result<Option<i32>, Malformed> {
    let number = r.int()?;
    let is_over = r.flag()?;
    let _error_code = r.int()?;
    Ok((!is_over).then_some(number))
}

fn multi(r: &mut Reader<'_>) -> Result<DecodedRequest, Malformed> {
    let mut changes = Vec::new();
    let mut numbers = Vec::new();
    while let Some(number) = next_part(r)? {
        changes.push(match number {
            op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
                create(number, r)?.ok_or(Malformed)?
            }
            _ => change(number, r)?,
        });
        numbers.push(number);
    }
    Ok(DecodedRequest::Write(changes, WriteKind::Many(numbers)))
}

fn multi_read(r: &mut Reader<'_>) -> Result<ReadRequest, Malformed> {
    let mut parts: Vec<(i32, Box<str>)> = Vec::new();
    while let Some(number) = next_part(r)? {
        if ![op::GET_DATA, op::GET_CHILDREN].contains(&number) {
            return Err(Malformed);
        }
        let path = r.text()?.into();
        // Ignore the watch flag: a `multiRead` sets no watches.
        r.flag()?;
        parts.push((number, path));
    }
    Ok(ReadRequest::Many(parts))
}

/// Writes the header of one result in a `multi` response: its opcode, or an error code, which is
/// then the whole result.
pub(crate) fn put_part(out: &mut Vec<u8>, part: Result<i32, i32>) {
    out.int(part.unwrap_or(-1));
    out.flag(false);
    out.int(part.err().unwrap_or(0));
    if let Err(code) = part {
        out.int(code);
    }
}

pub(crate) fn end_parts(out: &mut Vec<u8>) {
    out.int(-1);
    out.flag(true);
    out.int(-1);
}

impl WriteKind {
    /// The name of the write in the audit log.
    pub(crate) fn call(&self) -> &'static str {
        match self {
            Self::Many(_) => "/zookeeper/Multi",
            Self::One(op::DELETE) => "/zookeeper/Delete",
            Self::One(op::SET_DATA) => "/zookeeper/SetData",
            Self::One(op::SET_ACL) => "/zookeeper/SetACL",
            Self::One(op::CHECK) => "/zookeeper/Check",
            Self::One(_) => "/zookeeper/Create",
        }
    }

    /// Encodes the response to a write. A `multi` has the code for success even if it has failed:
    /// its errors are in the parts, one for each operation.
    pub(crate) fn encode_response(&self, reply: &TreeReply) -> Vec<u8> {
        match (self, reply) {
            (Self::One(_), TreeReply::Failed { reason, .. }) => code_only(code(*reason)),
            (Self::One(number), TreeReply::Done(results)) => {
                let mut out = code_only(OK);
                for result in results {
                    put_result(&mut out, *number, result);
                }
                out
            }
            (Self::Many(numbers), reply) => {
                let mut out = code_only(OK);
                for (index, number) in numbers.iter().enumerate() {
                    // Clients only recognize `CREATE` and `CREATE2` as the result of a create.
                    let number = if matches!(*number, op::CREATE_CONTAINER | op::CREATE_TTL) {
                        op::CREATE2
                    } else {
                        *number
                    };

                    match reply {
                        TreeReply::Done(results) => {
                            put_part(&mut out, Ok(number));
                            put_result(&mut out, number, &results[index]);
                        }
                        TreeReply::Failed { at, reason } => {
                            // Operations before the failed one report success, and later ones
                            // report that they were not tried.
                            let code = match index.cmp(&(*at as usize)) {
                                std::cmp::Ordering::Less => OK,
                                std::cmp::Ordering::Equal => code(*reason),
                                std::cmp::Ordering::Greater => RUNTIME_INCONSISTENCY,
                            };
                            put_part(&mut out, Err(code));
                        }
                    }
                }
                end_parts(&mut out);
                out
            }
        }
    }
}

fn put_result(out: &mut Vec<u8>, number: i32, result: &TreeResult) {
    match result {
        TreeResult::Created { path, node } => {
            out.text(path);
            if number != op::CREATE {
                out.stat(node);
            }
        }
        TreeResult::Set(node) => out.stat(node),
        TreeResult::Done => {}
    }
}
