//! Copies a command's output.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Tap;
use super::socket::between_spawns;

/// How long to wait for more output after the command has exited. If nothing arrives in this time,
/// reading stops, because an escaped process is keeping the pipe open.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(300);

/// A thread that copies the command's output, without delay, to its destination and to a callback.
pub(super) struct Pump {
    thread: thread::JoinHandle<()>,
    /// A pipe that is closed to notify the thread that the command has ended.
    running: io::PipeWriter,
}

impl Pump {
    /// Starts a thread that copies the command's output from `from` to `to`, and shows it to `tap`.
    pub(super) fn start(
        mut from: impl Read + AsFd + Send + 'static,
        mut to: impl Write + Send + 'static,
        mut tap: Tap,
    ) -> io::Result<Self> {
        // Closing `running` signals to the thread that the command has ended.
        let (ended, running) = between_spawns(io::pipe)?;

        let thread = thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            loop {
                let read = match Self::has_more(&from, &ended) {
                    Ok(true) => from.read(&mut buffer),
                    Ok(false) => break,
                    Err(error) => Err(error),
                };
                match read {
                    Ok(0) => break,
                    Ok(length) => {
                        tap(&buffer[..length]);
                        // Even if nothing reads our output any more, the capture callback still
                        // gets all of it.
                        let _ = to.write_all(&buffer[..length]).and_then(|()| to.flush());
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
        })?;
        Ok(Self { thread, running })
    }

    /// Waits until `from` is readable. Returns false if it stays silent after the command has
    /// ended. Only the reading thread can detect this: other threads cannot distinguish a silent
    /// pipe from a reader that is starved of CPU time.
    fn has_more(from: &impl AsFd, ended: &io::PipeReader) -> io::Result<bool> {
        let mut pipes = [PollFd::new(from, PollFlags::IN), PollFd::new(ended, PollFlags::IN)];
        poll(&mut pipes, None)?;
        let silence = Timespec::try_from(OUTPUT_IDLE_TIMEOUT).expect("it is short");
        Ok(poll(&mut pipes[..1], Some(&silence))? > 0)
    }

    /// Waits for the end of the output, unless a process that outlived the command keeps the pipe
    /// open.
    pub(super) fn finish(self) {
        drop(self.running);
        let _ = self.thread.join();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A pipe whose reader stalls before each read, like a thread on a busy machine.
    struct StallingReader(io::PipeReader);

    impl Read for StallingReader {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            thread::sleep(OUTPUT_IDLE_TIMEOUT * 2);
            self.0.read(buffer)
        }
    }

    impl AsFd for StallingReader {
        fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
            self.0.as_fd()
        }
    }

    #[test]
    fn output_is_complete_even_if_its_thread_stalls_and_the_pipe_stays_open() {
        let (reader, mut writer) = io::pipe().unwrap();
        let (tapped, output) = mpsc::channel();
        writer.write_all(b"receipt").unwrap();
        let tap = Box::new(move |bytes: &[u8]| tapped.send(bytes.to_vec()).unwrap());
        Pump::start(StallingReader(reader), io::sink(), tap).unwrap().finish();
        assert_eq!(output.try_recv().unwrap(), b"receipt");
    }
}
