//! The tour in a browser, for `tenure tour --serve` and for `/tour/` of a member.
//!
//! GET returns the files in `web/tour/`, the text of each story (demo scenario) and the quiz. A
//! POST to a story's name runs it, and streams one JSON line per event, including the diagram so
//! far.
//!
//! Each story runs in a child process, so it shares no memory, log, metrics or signals with a real
//! member, and its panic cannot stop a member. The child exits and removes its directory when its
//! standard input is closed: when the browser disconnects, the time limit expires, or this process
//! dies.

use std::net::SocketAddr;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tenure_http::origin_check::OriginCheck;
use tenure_http::web::set_page_headers;
use tenure_platform::PLATFORM;
use tenure_server::TourBody;
use tenure_tour::book::{DEFAULT_ADDRESS, with_endpoint};
use tenure_tour::quiz::QUESTIONS;
use tenure_tour::{ActRun, GROUPS, Progress, Scene, Story, svg};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::print;
use crate::error::{CommandResult, Failure};
use crate::supervise::signals::wait_for_termination;

/// The time limit of a story. The longest story takes about ten seconds.
const TIME_LIMIT: Duration = Duration::from_secs(120);
/// How long a child may take to clean up before it is killed.
const GRACE: Duration = Duration::from_secs(10);
/// Allows only one tour story to run at a time, which bounds the tour's load on a member.
static STORY_SLOT: Semaphore = Semaphore::const_new(1);

const TEXT: &str = "text/plain; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const FILES: [(&str, &str, &str); 5] = [
    ("", "text/html; charset=utf-8", include_str!("../../../../../web/tour/index.html")),
    ("tour.js", "text/javascript; charset=utf-8", include_str!("../../../../../web/tour/tour.js")),
    ("tour.css", CSS, include_str!("../../../../../web/tour/tour.css")),
    ("style.css", CSS, include_str!("../../../../../web/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("../../../../../web/icon.svg")),
];
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Runs `tenure tour --serve`: serves the tour's pages over HTTP until a signal arrives.
pub(super) async fn serve(listen: SocketAddr) -> CommandResult {
    let listener = TcpListener::bind(listen)
        .await
        .map_err(|error| Failure::usage(format!("--listen {listen}: {error}")))?;
    out!("The stories are at http://{}/", listener.local_addr()?);
    err!("Ctrl-C ends them.");

    // A story has a time limit of its own.
    let serving = crate::small_server::serve(listener, Duration::MAX, move |request| async move {
        match OriginCheck::default().check(&request, listen.ip().is_loopback()) {
            Ok(()) => {
                let may_run_stories = true;
                handle(
                    request.method(),
                    request.uri().path().trim_start_matches('/'),
                    may_run_stories,
                )
            }
            Err(_) => refuse(
                StatusCode::FORBIDDEN,
                "Open the address that `tenure tour --serve` printed.",
            ),
        }
    });

    tokio::select! {
        () = serving => {}
        _ = wait_for_termination() => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Handles a request for a path below the root of the tour. The caller has checked the request's
/// host and origin.
pub(crate) fn handle(method: &Method, path: &str, may_run: bool) -> Response<TourBody> {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let file = FILES.iter().find(|(name, ..)| *name == path);
    match (file, tenure_tour::find(path)) {
        (Some((_, kind, text)), _) if is_read => {
            response_with(kind, Full::from(*text).boxed_unsync())
        }
        _ if is_read && path == "stories.json" => {
            response_with("application/json", Full::from(contents().to_string()).boxed_unsync())
        }

        // Any other request must be to start a story.
        (_, None) => refuse(StatusCode::NOT_FOUND, "Unknown story."),
        _ if method != Method::POST => {
            let mut response = refuse(StatusCode::METHOD_NOT_ALLOWED, "Only POST starts a story.");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
            response
        }
        _ if !may_run => refuse(
            StatusCode::FORBIDDEN,
            "A member only runs stories for a browser on its own machine, and only while access \
             control is off. Run `tenure tour --serve` on your machine to see this one.",
        ),
        (_, Some(story)) => start(story),
    }
}

fn response_with(kind: &'static str, body: TourBody) -> Response<TourBody> {
    let mut response = Response::new(body);
    set_page_headers(response.headers_mut(), kind, "no-cache", HeaderValue::from_static(POLICY));
    // Without this header, nginx buffers the events until the story has ended.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn refuse(status: StatusCode, reason: &'static str) -> Response<TourBody> {
    let mut response = response_with(TEXT, Full::from(reason).boxed_unsync());
    *response.status_mut() = status;
    response
}

fn contents() -> Value {
    let texts = |story: &&Story| {
        let commands: Vec<_> =
            story.commands.iter().map(|command| with_endpoint(command, DEFAULT_ADDRESS)).collect();
        json!({
            "name": story.name, "title": story.title, "subtitle": story.subtitle,
            "intro": story.intro, "rule": story.rule, "commands": commands, "code": story.code,
            "language": story.language,
        })
    };
    let groups =
        GROUPS.iter().map(|(title, stories)| (title, stories.iter().map(texts).collect::<Value>()));
    let groups = groups.map(|(title, stories)| json!({ "title": title, "stories": stories }));

    let questions = QUESTIONS.iter().map(|it| {
        json!({
            "question": it.question, "choices": it.choices, "correct": it.correct,
            "explanation": it.explanation, "story": it.story,
        })
    });
    json!({ "groups": groups.collect::<Value>(), "questions": questions.collect::<Value>() })
}

// ---- The parent ----

fn start(story: &'static Story) -> Response<TourBody> {
    let Ok(permit) = STORY_SLOT.try_acquire() else {
        return refuse(
            StatusCode::CONFLICT,
            "Another story is running. Try again in a few seconds.",
        );
    };
    // An unbounded channel is safe, because a story has only a few dozen events.
    let (lines, receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        if let Err(error) = relay(story, &lines).await {
            let _ = lines
                .send(json!({ "error": format!("The story could not run: {error}.") }).to_string());
        }
        // Release the permit before the response ends, so that the caller can start the next story
        // at once.
        drop(permit);
    });
    let frames = UnboundedReceiverStream::new(receiver)
        .map(|line| Ok(Frame::data(Bytes::from(line + "\n"))));
    response_with("application/x-ndjson", StreamBody::new(frames).boxed_unsync())
}

/// Runs a tour story in a child process, and sends its output to `lines`.
async fn relay(story: &'static Story, lines: &mpsc::UnboundedSender<String>) -> anyhow::Result<()> {
    let mut command = Command::new(PLATFORM.current_exe());
    command.arg0("tenure").args(["tour", story.name, "--events"]).process_group(0);
    // Pass only `PATH` and `TMPDIR`, because other variables may hold the secrets of a member.
    command
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "TMPDIR"));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;

    // Copy until the story ends, the time runs out, or the browser disconnects.
    let mut printed = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    let copy = async {
        while let Ok(Some(line)) = printed.next_line().await {
            let _ = lines.send(line);
        }
    };
    let is_late = tokio::select! {
        copied = timeout(TIME_LIMIT, copy) => copied.is_err(),
        () = lines.closed() => false,
    };

    // Closing its input asks the child to clean up and exit.
    drop(child.stdin.take());
    if timeout(GRACE, child.wait()).await.is_err() {
        child.kill().await?;
    }
    anyhow::ensure!(!is_late, "it took more than {} seconds", TIME_LIMIT.as_secs());
    Ok(())
}

// ---- The child ----

/// Runs a tour story, and prints its events until it ends or standard input is closed.
pub(super) async fn print_events(story: &'static Story) {
    let (close, closed) = oneshot::channel();
    // Use a plain thread, because the runtime would wait for a blocking task at shutdown.
    std::thread::spawn(|| close.send(std::io::copy(&mut std::io::stdin(), &mut std::io::sink())));

    let on_step = |scene: &Scene| {
        let step = scene.steps.len() - 1;
        let line = format!(
            "{}: {}",
            scene.lanes[scene.steps[step].lane],
            scene.describe_step(&scene.steps[step])
        );
        let picture = svg::draw(scene, "Who does what, from left to right");
        print(json!({ "step": step, "line": line, "picture": picture }));
    };
    let playing = tenure_tour::run_story(story, Arc::new(on_step), |progress| match progress {
        Progress::Begins(act) => {
            let act =
                json!({ "guarded": act.guarded, "heading": act.heading, "says": act.description });
            print(json!({ "act": act }));
        }
        Progress::Ended(ActRun { ending, .. }) => {
            let tenure_tour::Ending { damage, summary, numbers } = ending;
            print(json!({ "ending": { "damage": damage, "says": summary, "numbers": numbers } }));
        }
    });

    tokio::select! {
        _ = closed => {}
        played = playing => print(match played {
            Ok(run) => json!({ "ended": { "skipped": run.skipped } }),
            Err(error) => json!({ "error": format!("The story has failed: {error:#}") }),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_story_runs_at_a_time() {
        let _running = STORY_SLOT.try_acquire().unwrap();
        assert_eq!(handle(&Method::POST, "lost-reply", true).status(), StatusCode::CONFLICT);
    }
}
