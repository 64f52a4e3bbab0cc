//! The application behind the gate: a real HTTP server whose responses a test defines, and which
//! records its requests.

use std::io::Result;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;

use super::wire::{Connection, Message};
use crate::common::{free_address, wait_for};

pub(crate) struct App {
    pub(crate) address: String,
    shared: Arc<Shared>,
    listener: Arc<TcpListener>,
    listening: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    requests: Mutex<Vec<Message>>,
    connections: Mutex<Vec<TcpStream>>,
}

impl App {
    /// Calls `work` for each request, which must write the response to the connection. An error
    /// closes the connection.
    pub(crate) fn start(
        work: impl Fn(&Message, &mut Connection) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self::start_at(&free_address(), work)
    }

    pub(crate) fn start_at(
        address: &str,
        work: impl Fn(&Message, &mut Connection) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        let accepted = AtomicUsize::new(0);
        Self::raw(address, move |shared, conn| {
            let connection = accepted.fetch_add(1, Ordering::Relaxed);
            while let Some(mut request) = conn.request()? {
                // Record the request as soon as it has arrived.
                let mut requests = shared.requests.lock().unwrap();
                (request.number, request.connection) = (requests.len() + 1, connection);
                requests.push(request.clone());
                drop(requests);
                if !request.whole {
                    break;
                }
                work(&request, conn)?;
            }
            Ok(())
        })
    }

    /// An application whose handler gets the raw connection and reads the request itself.
    pub(crate) fn by_hand(
        handle: impl Fn(&mut Connection) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self::raw(&free_address(), move |_, conn| handle(conn))
    }

    fn raw(
        address: &str,
        handle: impl Fn(&Shared, &mut Connection) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        let listener = Arc::new(TcpListener::bind(address).unwrap());
        let shared = Arc::new(Shared::default());
        let (theirs, handle, accepting) = (shared.clone(), Arc::new(handle), listener.clone());
        let listening = std::thread::spawn(move || {
            for stream in accepting.incoming().map_while(Result::ok) {
                theirs.connections.lock().unwrap().push(stream.try_clone().unwrap());
                let (shared, handle) = (theirs.clone(), handle.clone());
                std::thread::spawn(move || {
                    let mut conn = Connection::of(stream);
                    let _ = handle(&shared, &mut conn);
                    conn.end();
                });
            }
        });
        Self { address: address.to_owned(), shared, listener, listening: Some(listening) }
    }

    /// An application that treats each request as a charge, and responds with the charge's number.
    pub(crate) fn charging() -> Self {
        Self::start(charge)
    }

    /// Like [`App::charging`], but responds only after the latch is open.
    pub(crate) fn held() -> (Self, Latch) {
        let latch = Latch::default();
        let theirs = latch.clone();
        let app = Self::start(move |request, conn| {
            theirs.wait();
            charge(request, conn)
        });
        (app, latch)
    }

    /// All requests that arrived, in their order.
    pub(crate) fn requests(&self) -> Vec<Message> {
        self.shared.requests.lock().unwrap().clone()
    }

    pub(crate) fn last(&self) -> Message {
        self.requests().pop().expect("the application got no request")
    }

    pub(crate) fn runs(&self) -> usize {
        self.shared.requests.lock().unwrap().len()
    }

    pub(crate) fn await_runs(&self, count: usize) {
        wait_for(&format!("{count} requests at the application"), || self.runs() >= count);
    }
}

impl Drop for App {
    /// Stops the application as if its process had exited: the port and all connections are closed.
    fn drop(&mut self) {
        // Shut the listener down. Closing it is not enough, because a child process that another
        // test is spawning may have inherited the descriptor.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
        let _ = self.listening.take().map(JoinHandle::join);
        for connection in self.shared.connections.lock().unwrap().drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

pub(crate) fn charge(request: &Message, conn: &mut Connection) -> Result<()> {
    respond(conn, 201, "", format!("charge {}", request.number))
}

/// Writes a response with a `Content-Length`. `headers` are whole lines.
pub(crate) fn respond(
    conn: &mut Connection,
    status: u16,
    headers: &str,
    body: impl AsRef<[u8]>,
) -> Result<()> {
    let body = body.as_ref();
    let head =
        format!("HTTP/1.1 {status} Status\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    conn.send([head.as_bytes(), body].concat())
}

/// A one-time signal that blocks request handlers until the test opens it.
#[derive(Clone, Default)]
pub(crate) struct Latch(Arc<(Mutex<bool>, Condvar)>);

impl Latch {
    pub(crate) fn open(&self) {
        *self.0.0.lock().unwrap() = true;
        self.0.1.notify_all();
    }

    pub(crate) fn wait(&self) {
        let _open = self.0.1.wait_while(self.0.0.lock().unwrap(), |open| !*open).unwrap();
    }
}
