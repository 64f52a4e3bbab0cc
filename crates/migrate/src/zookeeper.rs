//! Keeps a live copy of the znodes of a real ZooKeeper, in order to migrate them to Tenure.
//!
//! ZooKeeper cannot be read at a single zxid, and its events only contain a path. So the [`Mirror`]
//! sets a recursive watch, walks the tree, and rereads a znode and its parent after each event.
//!
//! Events are not enough. An ACL change fires none, and neither does a znode that the login may not
//! read. Events are lost with the connection, and releases before 3.6 have no recursive watches.
//! Gaps between zxids do not help, because sessions and failed writes use zxids too. Only a full
//! comparison finds everything:
//!
//! 1. It reads the data and the stat of every known znode, and copies the znodes that differ.
//! 2. It lists the children of a znode if ZooKeeper counts more or fewer than the copy has.
//!
//! The copy is exact if the zxid did not move during a comparison, or if the comparison found no
//! change. Versions only increase, so a znode that is equal at two times was unchanged in between.
//!
//! ZooKeeper reports container and TTL znodes as ordinary znodes, so they are copied as ordinary
//! znodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::{replace, take};
use std::ops::Bound;
use std::str::FromStr;
use std::time::Duration;

use tenure_api_zookeeper::jute::{Malformed, Reader, Write as _};
use tenure_api_zookeeper::requests::{AUTH_FAILED, NO_AUTH, NO_NODE, op};
use tenure_machine::{AclEntry, LogTime, Revision, WallTime, Znode, ZnodeChangeKind, perms};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The number of znodes that are requested at once. ZooKeeper throttles all its clients when a
/// thousand requests are outstanding.
const BATCH_SIZE: usize = 200;
/// A comparison sends `MULTI_READS` `multiRead` requests at once, each for about `MULTI_READ_BYTES`
/// of data.
const MULTI_READS: usize = 8;
const MULTI_READ_BYTES: usize = 256 << 10;
/// The encoded size of a `Stat`.
const STAT_BYTES: usize = 68;
/// The maximum response size, enough for the names of ten million children.
const FRAME_MAX: usize = 512 << 20;
/// If more znodes than this have pending change events, the mirror drops the events and does a full
/// comparison instead.
const CHANGED_MAX: usize = 1_000_000;
const SESSION_MS: i32 = 30_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long events accumulate between two reads, so that a busy znode is read only once per
/// interval.
const PAUSE: Duration = Duration::from_millis(50);

/// The xid in the header of a watch event.
const EVENT: i32 = -1;
const DATA_CHANGED: i32 = 3;
const RECURSIVE: i32 = 1;
const SESSION_EXPIRED: i32 = -112;
const THROTTLED: i32 = -127;
/// The root of ZooKeeper's internal znodes, which are not copied.
const SYSTEM_ROOT: &str = "/zookeeper";
const QUOTAS: &str = "/zookeeper/quota";

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The connection was lost. [`Mirror::reconnect`] may help.
    #[error("{0}")]
    Lost(String),
    #[error("it speaks another protocol")]
    Malformed,
    #[error("the ZooKeeper refuses the login")]
    Login,
    #[error("no permission to read {0}")]
    Unreadable(Box<str>),
    #[error("no permission to read the password hashes in the ACL of {0}")]
    HiddenAcl(Box<str>),
    #[error("the ZooKeeper has no node {0}")]
    NoRoot(Box<str>),
    #[error("the ZooKeeper refuses a request for {path} with error {code}")]
    Refused { path: Box<str>, code: i32 },
}

impl From<io::Error> for SourceError {
    fn from(error: io::Error) -> Self {
        Self::Lost(match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                "it closed the connection".to_owned()
            }
            io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
            _ => error.to_string(),
        })
    }
}

impl From<Malformed> for SourceError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

/// A connect string, as in `zk1:2181,zk2:2181/kafka`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    hosts: Vec<String>,
    /// Only this znode and its descendants are copied. They keep their full paths.
    root: Box<str>,
}

impl FromStr for Address {
    type Err = String;

    /// Parses a connection string: hosts with optional ports, and an optional chroot.
    fn from_str(text: &str) -> Result<Self, String> {
        let (hosts, root) = text.find('/').map_or((text, "/"), |at| text.split_at(at));

        // The colons within the brackets of an IPv6 address separate no port.
        let host = |host: &str| match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((name, port)) if !name.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(host.to_owned())
            }
            None if !host.is_empty() => Ok(format!("{host}:2181")),
            _ => Err(format!("`{text}` is not the address of a ZooKeeper")),
        };
        let hosts = hosts.split(',').map(str::trim).map(host).collect::<Result<_, _>>()?;

        let is_bad_name = |name| matches!(name, "" | "." | "..");
        let is_malformed = root != "/" && root[1..].split('/').any(is_bad_name);
        if is_system_path(root) || is_malformed {
            return Err(format!("`{root}` is not a valid chroot"));
        }
        Ok(Self { hosts, root: root.into() })
    }
}

/// The znodes copied from ZooKeeper, and a summary of what was left out.
#[derive(Debug, Default)]
pub struct Tree {
    pub nodes: BTreeMap<Box<str>, Znode>,
    pub zxid: u64,
    /// The number of ephemeral znodes. They are not copied, because their clients create them
    /// again.
    pub ephemeral: u64,
    /// Descriptions of what was not copied: quotas, and znodes that clients have put below
    /// `/zookeeper`.
    pub skipped: Vec<String>,
    /// The number of ACL entries for each auth scheme that Tenure does not support.
    pub unknown_schemes: BTreeMap<Box<str>, u64>,
}

/// A copy of a tree that may still change.
///
/// The methods are not cancel-safe: after a future has been dropped, responses would no longer
/// match their requests.
pub struct Mirror {
    address: Address,
    logins: Vec<String>,
    connection: SourceConnection,
    /// The copied znodes by path, including ephemeral znodes, because their parents count them as
    /// children.
    nodes: BTreeMap<Box<str>, MirroredZnode>,
    /// The ancestors of a chroot. They are read only once.
    ancestors: Vec<(Box<str>, Znode)>,
    /// The znodes still to be read (`unread`), and those whose children are still to be listed
    /// (`unlisted`).
    unread: Vec<Box<str>>,
    unlisted: Vec<Box<str>>,
    comparison: Comparison,
    /// The number of changes made to the copy. Changes caused by the end of a session are not
    /// counted.
    changes: u64,
    /// The zxid and `changes` at the start of the last comparison.
    start: (u64, u64),
}

struct MirroredZnode {
    node: Znode,
    /// How many of the znode's children are in the copy.
    known_children: u32,
}

/// The next step of a comparison.
enum Comparison {
    Nodes { from: Bound<Box<str>> },
    Children,
    Done,
}

impl Mirror {
    /// Connects. Call [`Self::step`] until [`Self::is_complete`] to copy the tree. Each login is a
    /// user with a password, as in `addauth digest`.
    pub async fn open(address: Address, logins: Vec<String>) -> Result<Self, SourceError> {
        let mut connection = SourceConnection::open(&address, &logins, 0).await?;
        let paths = std::iter::successors(parent_of(&address.root), |path| parent_of(path));
        let paths: Vec<Box<str>> = paths.map(Into::into).collect();
        let nodes = connection.nodes(&paths).await?;
        Ok(Self {
            ancestors: paths
                .into_iter()
                .zip(nodes)
                .filter_map(|(path, node)| Some((path, node?)))
                .collect(),
            unread: vec![address.root.clone()],
            address,
            logins,
            connection,
            nodes: BTreeMap::new(),
            unlisted: Vec::new(),
            comparison: Comparison::Done,
            changes: 0,
            start: (0, 0),
        })
    }

    /// Continues after [`SourceError::Lost`]. A comparison finds what happened in the meantime.
    pub async fn reconnect(&mut self) -> Result<(), SourceError> {
        // Try the next host first, in case the current host still accepts connections but does not
        // work.
        self.address.hosts.rotate_left(1);
        self.connection =
            SourceConnection::open(&self.address, &self.logins, self.connection.zxid).await?;
        (self.unread, self.unlisted) = (vec![self.address.root.clone()], Vec::new());
        self.begin_comparison().await
    }

    /// Whether the source ZooKeeper supports recursive watches. Without them, changes are only
    /// found by comparing the whole tree.
    pub fn is_watching(&self) -> bool {
        self.connection.is_watching
    }

    pub fn zxid(&self) -> u64 {
        self.connection.zxid
    }

    /// The number of znodes copied so far, including ephemeral znodes.
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_comparing(&self) -> bool {
        !matches!(self.comparison, Comparison::Done)
    }

    /// Whether the initial copy or a full comparison has finished. Watch events may still be
    /// pending.
    pub fn is_complete(&self) -> bool {
        self.unread.is_empty() && self.unlisted.is_empty() && !self.is_comparing()
    }

    /// Copies the znodes that events have reported, and then does a small part of the remaining
    /// work. If no work remains, waits briefly for more events.
    pub async fn step(&mut self) -> Result<(), SourceError> {
        self.read_changed().await?;

        let take_batch =
            |paths: &mut Vec<Box<str>>| paths.split_off(paths.len().saturating_sub(BATCH_SIZE));
        if !self.unread.is_empty() {
            let paths = take_batch(&mut self.unread);
            return self.read(paths).await;
        }
        if !self.unlisted.is_empty() {
            let children = self.connection.children(&take_batch(&mut self.unlisted)).await?;
            self.unread.extend(
                children
                    .into_iter()
                    .filter(|path| !is_system_path(path) && !self.nodes.contains_key(path)),
            );
            return Ok(());
        }

        // With nothing left to copy, a running comparison continues, and may find more.
        match replace(&mut self.comparison, Comparison::Done) {
            Comparison::Nodes { from } => self.compare(from).await?,
            // The last phase lists the znodes whose number of children differs from the copy's.
            Comparison::Children => self.unlisted = self.miscounted().map(Into::into).collect(),
            Comparison::Done => self.wait().await?,
        }
        Ok(())
    }

    /// Waits briefly, and keeps the session alive.
    pub async fn wait(&mut self) -> Result<(), SourceError> {
        tokio::time::sleep(PAUSE).await;
        self.connection.request(op::PING, &[]);
        self.connection.response().await.map(drop)
    }

    /// Starts to compare every znode. [`Self::step`] does the work.
    pub async fn begin_comparison(&mut self) -> Result<(), SourceError> {
        self.connection.sync().await?;
        let zxid = self.zxid();
        self.read_changed().await?;
        self.start = (zxid, self.changes);
        self.comparison = Comparison::Nodes { from: Bound::Unbounded };
        Ok(())
    }

    /// Whether the comparison that has just ended proves that the copy equals the source. Returns
    /// false if a client wrote in the meantime.
    pub async fn is_exact(&mut self) -> Result<bool, SourceError> {
        self.connection.sync().await?;
        self.read_changed().await?;
        let was_quiet = self.zxid() == self.start.0 || self.changes == self.start.1;
        Ok(was_quiet
            && self.is_complete()
            && self.connection.changed.is_empty()
            && self.miscounted().next().is_none())
    }

    /// Takes the copied tree. Afterwards, only [`Self::wait`] and [`Self::close`] may be called.
    pub async fn take_tree(&mut self) -> Result<Tree, SourceError> {
        let mut tree = Tree { zxid: self.zxid(), ..Tree::default() };
        let system_paths = self.connection.system_znodes().await?;
        tree.skipped = system_paths
            .iter()
            .filter_map(|path| describe_skipped(path, &self.address.root))
            .collect();

        // Ephemeral znodes stay behind, because their sessions cannot move.
        let mut nodes = take(&mut self.ancestors);
        for (path, entry) in take(&mut self.nodes) {
            if is_ephemeral(&entry.node) {
                self.nodes.insert(path, entry);
                continue;
            }
            for AclEntry { scheme, .. } in &entry.node.acl {
                if !matches!(&**scheme, "world" | "digest" | "ip" | "x509" | "sasl") {
                    *tree.unknown_schemes.entry(scheme.clone()).or_default() += 1;
                }
            }
            nodes.push((path, entry.node));
        }

        tree.nodes = nodes.into_iter().collect();
        tree.ephemeral = self.nodes.len() as u64;
        Ok(tree)
    }

    /// Ends the session. Returns the path of a znode that changed after [`Self::take_tree`], if an
    /// event reported such a change.
    pub async fn close(mut self) -> Result<Option<Box<str>>, SourceError> {
        self.connection.sync().await?;
        self.connection.request(op::CLOSE, &[]);
        self.connection.response().await?;
        // After `take_tree`, `nodes` holds only ephemeral znodes, whose changes do not matter.
        Ok(self.connection.changed.into_keys().find(|path| !self.nodes.contains_key(path)))
    }

    async fn read_changed(&mut self) -> Result<(), SourceError> {
        let mut paths = BTreeSet::new();
        for (path, created_or_deleted) in take(&mut self.connection.changed) {
            if created_or_deleted && path != self.address.root {
                paths.extend(parent_of(&path).map(Box::<str>::from));
            }
            paths.insert(path);
        }
        // A parent comes before its children in this order.
        let mut paths = paths.into_iter().peekable();
        while paths.peek().is_some() {
            self.read(paths.by_ref().take(BATCH_SIZE).collect()).await?;
        }
        Ok(())
    }

    async fn read(&mut self, paths: Vec<Box<str>>) -> Result<(), SourceError> {
        let nodes = self.connection.nodes(&paths).await?;
        for (path, node) in paths.into_iter().zip(nodes) {
            match node {
                Some(node) => self.put(path, node),
                None if path == self.address.root => return Err(SourceError::NoRoot(path)),
                None => self.remove(&path),
            }
        }
        Ok(())
    }

    fn put(&mut self, path: Box<str>, node: Znode) {
        if let Some(MirroredZnode { node: old, .. }) = self.nodes.get_mut(&path) {
            // Ignore the child counters, which also change when a session ends. Any other created
            // or deleted child is counted as its own change.
            (old.children, old.children_changed) = (node.children, node.children_changed);
            self.changes += u64::from(*old != node && !(is_ephemeral(old) && is_ephemeral(&node)));
            *old = node;
            return;
        }
        if path != self.address.root {
            // If the parent is not copied yet, skip the znode: the walk finds it again through the
            // parent.
            let Some(parent) = parent_of(&path).and_then(|parent| self.nodes.get_mut(parent))
            else {
                return;
            };
            parent.known_children += 1;
        }
        if node.children > 0 {
            self.unlisted.push(path.clone());
        }
        self.changes += 1;
        // `/zookeeper` is a child of the root, but is not in the copy.
        let known_children = u32::from(&*path == "/");
        self.nodes.insert(path, MirroredZnode { node, known_children });
    }

    /// Removes a znode and all its descendants.
    fn remove(&mut self, path: &str) {
        let Some(entry) = self.nodes.remove(path) else { return };
        // Without a watch, count removed ephemeral znodes as changes too. A removal and a new
        // sibling could cancel out in the parent's child count.
        self.changes += u64::from(!is_ephemeral(&entry.node) || !self.is_watching());
        if entry.known_children > 0 {
            // `0` is the character after `/` in ASCII.
            let below = Box::<str>::from(format!("{path}/"))..format!("{path}0").into();
            let below: Vec<Box<str>> =
                self.nodes.range(below).map(|(path, _)| path.clone()).collect();
            for path in below {
                self.nodes.remove(&path);
            }
        }
        if let Some(parent) = parent_of(path).and_then(|parent| self.nodes.get_mut(parent)) {
            parent.known_children -= 1;
        }
    }

    /// Compares the next batch of copied znodes, beginning at the path `from`, with ZooKeeper's.
    /// This finds changes that no event has reported. Znodes that differ are queued to be read
    /// again.
    async fn compare(&mut self, from: Bound<Box<str>>) -> Result<(), SourceError> {
        // `multiRead` was added in the same release as recursive watches.
        let is_multi = self.is_watching();
        let requests_max = if is_multi { MULTI_READS } else { BATCH_SIZE };
        let bytes_max = if is_multi { MULTI_READ_BYTES } else { 0 };

        // Queue all requests first. Each reads a group of znodes, or just one without `multiRead`.
        let mut rest = self.nodes.range((from, Bound::Unbounded)).peekable();
        let mut groups = Vec::new();
        while groups.len() < requests_max && rest.peek().is_some() {
            let mut group = Vec::new();
            let mut body = Vec::new();
            let mut size = 0;
            while size <= bytes_max
                && let Some((path, MirroredZnode { node, .. })) = rest.next()
            {
                if is_multi {
                    part_header(&mut body, op::GET_DATA);
                }
                body.text(path);
                body.flag(false); // no watch
                size += path.len() + node.data.as_ref().map_or(0, |data| data.len()) + STAT_BYTES;
                group.push((path, node));
            }
            if is_multi {
                part_header(&mut body, END_OF_PARTS);
            }
            self.connection.request(if is_multi { op::MULTI_READ } else { op::GET_DATA }, &body);
            groups.push(group);
        }

        // Note where the next batch begins. After the last one, the children are counted.
        self.comparison = match rest.next() {
            Some((path, _)) => Comparison::Nodes { from: Bound::Included(path.clone()) },
            None => Comparison::Children,
        };

        // The responses arrive in the same order.
        let mut stat = Vec::new();
        for group in groups {
            let (code, body) = self.connection.response().await?;
            let is_ok = code == 0;
            let reader = &mut Reader(&body);
            for (path, node) in group {
                let is_found = is_ok && (!is_multi || is_part_found(reader)?);
                if !is_found || !equals_response(node, reader, &mut stat)? {
                    self.unread.push(path.clone());
                }
            }
        }
        Ok(())
    }

    /// The znodes that have more or fewer children in ZooKeeper than in the copy.
    fn miscounted(&self) -> impl Iterator<Item = &str> {
        self.nodes
            .iter()
            .filter(|(_, entry)| entry.node.children != entry.known_children)
            .map(|(path, _)| &**path)
    }
}

/// A session with one ZooKeeper server.
struct SourceConnection {
    stream: BufReader<TcpStream>,
    /// Requests that are not sent yet.
    out: Vec<u8>,
    /// The highest zxid of any response.
    zxid: u64,
    is_watching: bool,
    /// The znodes that watch events have reported. The flag is set if the znode was created or
    /// deleted.
    changed: BTreeMap<Box<str>, bool>,
}

impl SourceConnection {
    /// Connects to the first host that responds. A server that has not reached `zxid` rejects the
    /// connection, so a ZooKeeper that has lost its data cannot empty the copy.
    async fn open(address: &Address, logins: &[String], zxid: u64) -> Result<Self, SourceError> {
        let mut reasons = Vec::new();
        for host in &address.hosts {
            let connect = async {
                let mut connection = Self::log_in(host, logins, zxid).await?;
                let mut body = Vec::new();
                body.text(&address.root);
                body.int(RECURSIVE);
                connection.request(op::ADD_WATCH, &body);
                let (code, _) = connection.response().await?;
                connection.is_watching = code == 0;

                // ZooKeeper closes the connection after an unknown opcode, so reconnect if
                // `addWatch` failed.
                if connection.is_watching {
                    Ok(connection)
                } else {
                    Self::log_in(host, logins, zxid).await
                }
            };

            // Only a failure of this host is a reason to try the next. A wrong login, for example,
            // is not.
            reasons.push(match timeout(CONNECT_TIMEOUT, connect).await {
                Ok(Err(error @ (SourceError::Lost(_) | SourceError::Malformed))) => {
                    format!("{host}: {error}")
                }
                Ok(result) => return result,
                Err(_) => format!("{host}: no response for {} s", CONNECT_TIMEOUT.as_secs()),
            });
        }
        Err(SourceError::Lost(reasons.join("; ")))
    }

    /// Opens a new session at a host, and authenticates with each `digest` login.
    async fn log_in(host: &str, logins: &[String], zxid: u64) -> Result<Self, SourceError> {
        let stream = TcpStream::connect(host).await?;
        stream.set_nodelay(true)?;
        let stream = BufReader::with_capacity(64 << 10, stream);
        let mut connection =
            Self { stream, out: Vec::new(), zxid, is_watching: false, changed: BTreeMap::new() };

        let mut hello = Vec::new();
        hello.int(0); // protocol version
        hello.long(zxid as i64);
        hello.int(SESSION_MS);
        hello.long(0); // no session yet
        hello.bytes(Some(&[0; 16])); // and so no password
        hello.flag(false); // no read-only server
        connection.out.bytes(Some(&hello));
        // The response has 37 bytes, but old releases omit the last one.
        if connection.frame(37).await?.len() < 36 {
            return Err(SourceError::Malformed);
        }

        for login in logins {
            let mut body = Vec::new();
            body.int(0); // type, unused
            body.text("digest");
            body.text(login);
            connection.request(op::AUTH, &body);
            let (code, _) = connection.response().await?;
            if code == AUTH_FAILED {
                return Err(SourceError::Login);
            }
        }
        Ok(connection)
    }

    /// Brings the server up to date with its leader. All earlier events have arrived afterwards.
    async fn sync(&mut self) -> Result<(), SourceError> {
        self.request_for(op::SYNC, "/");
        self.response_for("/").await.map(drop)
    }

    /// Reads znodes. An item is `None` if the znode does not exist.
    async fn nodes(&mut self, paths: &[Box<str>]) -> Result<Vec<Option<Znode>>, SourceError> {
        for path in paths {
            self.request_for(op::GET_ACL, path);
            self.request_for(op::GET_DATA, path);
        }

        let mut nodes = Vec::with_capacity(paths.len());
        for path in paths {
            let acl = self.response_for(path).await?;
            let data = self.response_for(path).await?;
            let Some((acl, data)) = acl.zip(data) else {
                nodes.push(None);
                continue;
            };

            // Both responses end with the znode's stat.
            let acl = &mut Reader(&acl);
            let mut entries = acl.acl()?;
            let earlier = node_of(acl)?;
            let data = &mut Reader(&data);
            let bytes = data.bytes()?;
            let mut node = Znode { data: bytes.map(Into::into), ..node_of(data)? };

            if is_hidden(&entries) && !is_ephemeral(&earlier) {
                return Err(SourceError::HiddenAcl(path.clone()));
            }
            // Tenure stores an ACL that allows everything as an empty one.
            if matches!(&entries[..], [all] if all.perms == perms::ALL && &*all.scheme == "world") {
                entries.clear();
            }

            // The ACL may have changed between the two responses. Keep the version that belongs to
            // the ACL that was read, so that the next comparison detects such a change.
            node.acl = entries;
            node.acl_version = earlier.acl_version;
            node.created = earlier.created;
            nodes.push(Some(node));
        }
        Ok(nodes)
    }

    /// The paths of the children of all `paths`.
    async fn children(&mut self, paths: &[Box<str>]) -> Result<Vec<Box<str>>, SourceError> {
        for path in paths {
            self.request_for(op::GET_CHILDREN, path);
        }
        let mut children = Vec::new();
        for path in paths {
            let Some(body) = self.response_for(path).await? else { continue };
            let parent = path.trim_end_matches('/');
            children.extend(
                Reader(&body).list(|r| Ok(format!("{parent}/{}", r.text()?).into_boxed_str()))?,
            );
        }
        Ok(children)
    }

    /// The znodes below `/zookeeper`, as far as the login may read them.
    async fn system_znodes(&mut self) -> Result<BTreeSet<Box<str>>, SourceError> {
        let mut found = BTreeSet::new();
        let mut unlisted = vec![Box::<str>::from(SYSTEM_ROOT)];
        while let Some(path) = unlisted.pop() {
            match self.children(std::slice::from_ref(&path)).await {
                Err(SourceError::Unreadable(_)) => {}
                children => unlisted.extend(children?),
            }
            found.insert(path);
        }
        Ok(found)
    }

    fn request(&mut self, number: i32, body: &[u8]) {
        self.out.int(body.len() as i32 + 8);
        // Responses arrive in request order, so all requests can use the same xid.
        self.out.int(1);
        self.out.int(number);
        self.out.put(body);
    }

    fn request_for(&mut self, number: i32, path: &str) {
        let mut body = Vec::new();
        body.text(path);
        if matches!(number, op::GET_DATA | op::GET_CHILDREN) {
            body.flag(false);
        }
        self.request(number, &body);
    }

    /// The body of the next response, or `None` if the znode does not exist.
    async fn response_for(&mut self, path: &str) -> Result<Option<Vec<u8>>, SourceError> {
        match self.response().await? {
            (0, body) => Ok(Some(body)),
            (NO_NODE, _) => Ok(None),
            (NO_AUTH, _) => Err(SourceError::Unreadable(path.into())),
            (code @ (SESSION_EXPIRED | THROTTLED), _) => {
                Err(SourceError::Lost(format!("it responds with error {code}")))
            }
            (code, _) => Err(SourceError::Refused { path: path.into(), code }),
        }
    }

    /// The error code and the body of the next response. Events that arrive before it are recorded
    /// in `changed`.
    async fn response(&mut self) -> Result<(i32, Vec<u8>), SourceError> {
        loop {
            let silent =
                |_| SourceError::Lost(format!("no response for {} s", RESPONSE_TIMEOUT.as_secs()));
            let frame =
                timeout(RESPONSE_TIMEOUT, self.frame(FRAME_MAX)).await.map_err(silent)??;

            let r = &mut Reader(&frame);
            let xid = r.int()?;
            let zxid = r.long()?;
            let code = r.int()?;
            if xid != EVENT {
                self.zxid = self.zxid.max(zxid.max(0) as u64);
                return Ok((code, r.0.to_vec()));
            }

            let kind = r.int()?;
            let _state = r.int()?;
            let path = r.text()?;
            if self.changed.len() >= CHANGED_MAX {
                return Err(SourceError::Lost(
                    "its nodes change faster than they can be read".to_owned(),
                ));
            }
            if path.starts_with('/') && !is_system_path(path) {
                // A creation or a deletion also changes the parent.
                let has_parent_changed = self.changed.entry(path.into()).or_default();
                *has_parent_changed |= kind != DATA_CHANGED;
            }
        }
    }

    /// Sends the waiting requests, and reads one frame.
    async fn frame(&mut self, max: usize) -> Result<Vec<u8>, SourceError> {
        if !self.out.is_empty() {
            self.stream.write_all(&take(&mut self.out)).await?;
        }
        let len = usize::try_from(self.stream.read_i32().await?).ok().filter(|len| *len <= max);
        let mut frame = vec![0; len.ok_or(Malformed)?];
        self.stream.read_exact(&mut frame).await?;
        Ok(frame)
    }
}

/// The operation number that marks the end of a `multiRead`.
const END_OF_PARTS: i32 = -1;

/// Writes the header that precedes each operation of a `multiRead`, or its end marker.
fn part_header(body: &mut Vec<u8>, number: i32) {
    body.int(number);
    body.flag(number == END_OF_PARTS);
    body.int(-1);
}

/// Reads the data and the stat of a response, and compares them with the copy of the znode. `stat`
/// is a buffer to reuse.
fn equals_response(
    node: &Znode,
    r: &mut Reader<'_>,
    stat: &mut Vec<u8>,
) -> Result<bool, Malformed> {
    let data = r.bytes()?;
    let (source_stat, rest) = r.0.split_at_checked(STAT_BYTES).ok_or(Malformed)?;
    r.0 = rest;

    stat.clear();
    stat.stat(node);
    Ok(data == node.data.as_deref() && source_stat == &stat[..])
}

/// Reads the header of one result in a `multiRead` response, and returns whether the znode was
/// found.
fn is_part_found(r: &mut Reader<'_>) -> Result<bool, Malformed> {
    let number = r.int()?;
    let _is_end = r.flag()?;
    let _code = r.int()?;
    if number == op::GET_DATA { Ok(true) } else { r.int().map(|_| false) }
}

/// Reads a `Stat` into a znode without data and ACL.
fn node_of(r: &mut Reader<'_>) -> Result<Znode, Malformed> {
    let created = Revision(r.long()? as u64);
    let changed = Revision(r.long()? as u64);
    let created_at = WallTime(r.long()? as u64);
    let changed_at = WallTime(r.long()? as u64);
    let version = r.int()?;
    let children_version = r.int()?;
    let acl_version = r.int()?;
    let owner = r.long()? as u64;
    let _data_len = r.int()?;
    let children = r.int()?;
    let children_changed = Revision(r.long()? as u64);

    Ok(Znode {
        created,
        changed,
        children_changed,
        created_at,
        changed_at,
        version,
        acl_version,
        // `cversion` counts each creation and each deletion, so it overflows after 2^30 creations.
        creations: (children_version.wrapping_add(children) as u32 / 2) as i32,
        children: children as u32,
        owner,
        until: LogTime(0),
        last_change: ZnodeChangeKind::Created,
        acl: Vec::new(),
        data: None,
    })
}

/// Whether a znode is ephemeral. Some servers report special owners for container and TTL znodes.
/// Those must be matched precisely, because a session id starts with its server's id and can look
/// similar.
fn is_ephemeral(node: &Znode) -> bool {
    node.owner != 0 && node.owner != 1 << 63 && node.owner >> 40 != 0xff_0000
}

/// ZooKeeper replaces password hashes by `x` for clients without the ADMIN permission. A copy of
/// such an ACL would lock its users out.
fn is_hidden(acl: &[AclEntry]) -> bool {
    let is_public =
        acl.iter().any(|entry| &*entry.scheme == "world" && entry.perms & perms::ADMIN != 0);
    let mut digests = acl.iter().filter(|entry| &*entry.scheme == "digest").peekable();
    !is_public && digests.peek().is_some() && digests.all(|entry| entry.id.ends_with(":x"))
}

/// Describes a znode below `/zookeeper` for the list of skipped items, if a client created it and
/// it affects the copy of `root`.
fn describe_skipped(path: &str, root: &str) -> Option<String> {
    if is_within(path, QUOTAS) {
        let limited = path[QUOTAS.len()..].strip_suffix("/zookeeper_limits")?;
        return is_within(limited, root).then(|| format!("the quota of {limited}"));
    }
    (root == "/" && path != SYSTEM_ROOT && path != "/zookeeper/config")
        .then(|| format!("the node {path}"))
}

fn is_system_path(path: &str) -> bool {
    is_within(path, SYSTEM_ROOT)
}

/// Whether `path` is `root`, or below it.
fn is_within(path: &str, root: &str) -> bool {
    root == "/"
        || path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn parent_of(path: &str) -> Option<&str> {
    let (parent, name) = path.rsplit_once('/')?;
    (!name.is_empty()).then_some(if parent.is_empty() { "/" } else { parent })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blank() -> Znode {
        node_of(&mut Reader(&[0; STAT_BYTES])).unwrap()
    }

    #[test]
    fn an_address_has_hosts_and_may_have_a_chroot() {
        let address: Address = "a, b:1,[::1],[::1]:2/x/y".parse().unwrap();
        assert_eq!(address.hosts, ["a:2181", "b:1", "[::1]:2181", "[::1]:2"]);
        assert_eq!(&*address.root, "/x/y");
        for wrong in [
            "",
            "/x",
            "a,",
            ":1",
            "a:b",
            "a:70000",
            "http://a:1",
            "a/x/",
            "a//",
            "a/..",
            "a/zookeeper",
        ] {
            assert!(wrong.parse::<Address>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_counter_survives_when_the_version_of_the_children_has_wrapped() {
        for creations in [3, (1 << 30) + 5, i32::MAX] {
            let (node, mut stat) = (Znode { creations, children: 3, ..blank() }, Vec::new());
            stat.stat(&node);
            assert_eq!(node_of(&mut Reader(&stat)), Ok(node));
        }
    }

    #[test]
    fn sessions_of_servers_with_high_ids_own_ephemeral_nodes() {
        for owner in [0x0100_0012_3456_0001, 0x8000_0012_3456_0001, 0xff00_0112_3456_0001] {
            assert!(is_ephemeral(&Znode { owner, ..blank() }), "{owner:x}");
        }
        for owner in [0, 1 << 63, 0xff00_0000_0000_1000] {
            assert!(!is_ephemeral(&Znode { owner, ..blank() }), "{owner:x}");
        }
    }
}
