//! Real programs behind the gate: a Django shop under gunicorn, and a reverse proxy in Go
//! (`tests/clients/gate/`).
//!
//! `cargo xtask rust` installs them, and sets `GUNICORN` and `GATE_PROXY` to their paths.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::Gate;
use super::app::{App, charge};
use super::wire::try_send_request;
use crate::common::{free_address, wait_for};

fn program_in(variable: &str) -> PathBuf {
    std::env::var_os(variable)
        .unwrap_or_else(|| panic!("{variable} is not set: use `cargo xtask rust`"))
        .into()
}

/// A server that ends with the test.
struct Program {
    process: Child,
    address: String,
}

impl Program {
    fn start(path: &Path, flags: impl FnOnce(&str) -> Vec<String>) -> Self {
        let address = free_address();
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/gate");
        let mut command = Command::new(path);
        command.args(flags(&address)).current_dir(directory).env("PYTHONDONTWRITEBYTECODE", "1");
        let process =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let process = process.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let program = Self { process, address };
        wait_for("the program to listen", || {
            try_send_request(&program.address, "HEAD /", "", "").is_ok()
        });
        program
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // gunicorn ends its workers after SIGTERM, but not after SIGKILL.
        let id = rustix::process::Pid::from_child(&self.process);
        let _ = rustix::process::kill_process(id, rustix::process::Signal::TERM);
        let _ = self.process.wait();
    }
}

/// Django's CSRF check compares the host, the scheme and the cookie with the form.
#[test]
#[ignore = "needs Python, curl"]
fn a_django_shop_works_behind_the_gate() {
    let shop = Program::start(&program_in("GUNICORN"), |address| {
        ["--bind", address, "--workers", "1", "shop:application"].map(str::to_owned).to_vec()
    });
    let gate = Gate::start(&format!("http://{}", shop.address), "", &[]);
    let tls = "X-Forwarded-Proto: https\r\n";

    let page = gate.send("GET /order", tls, "");
    let cookie = page.header("set-cookie").split(';').next().unwrap().to_owned();
    assert!(page.status() == 200 && cookie.starts_with("csrftoken="), "{page:?}");
    let order = |key: &str, item: &str| {
        let form = format!("csrfmiddlewaretoken={}&what={item}", page.text());
        let headers = format!(
            "{tls}{key}Content-Type: application/x-www-form-urlencoded\r\nCookie: {cookie}\r\n\
             Origin: https://shop.test\r\n"
        );
        gate.send("POST /order", &headers, form).summary()
    };
    assert_eq!(order("", "tea"), "201 order 1 of tea");
    assert_eq!(
        order("Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n", "milk"),
        "201 order 2 of milk"
    );
    assert_eq!(
        order("Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60\r\n", "milk"),
        "201 order 2 of milk, again"
    );

    // If the length were lost, the application would see an empty body.
    let file = concat!("file=@", env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    for (number, key) in [(3, "X-None: 1"), (5, "Idempotency-Key: 8f14e45f-ceea-467l")] {
        let got = gate.send(
            "POST /upload",
            &format!("{tls}{key}\r\nContent-Type: application/json\r\n"),
            "{\"a\": 1}",
        );
        let expected = format!(
            "200 {{\"number\": {number}, \"length\": \"8\", \"read\": 8, \"files\": {{}}}}"
        );
        assert_eq!(got.summary(), expected);
        let output = Command::new("curl")
            .args([
                "-sS",
                "-H",
                "Host: shop.test",
                "-H",
                tls.trim(),
                "-H",
                &key.replace("467l", "467f"),
                "-F",
                file,
            ])
            .arg(format!("http://{}/upload", gate.address))
            .output()
            .expect("curl is needed");
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.contains("\"files\": {\"file\": "), "{output}");
    }
}

/// A Go proxy is between the gate and an application that dies after the charge.
#[test]
#[ignore = "needs Go"]
fn a_go_proxy_does_not_repeat_a_charge() {
    let app = App::start(|request, conn| match request.operation() {
        "GET /" => charge(request, conn),
        _ => Err(std::io::Error::other("died after the charge")),
    });
    let proxy = Program::start(&program_in("GATE_PROXY"), |address| {
        vec![address.to_owned(), format!("http://{}", app.address)]
    });
    let gate = Gate::start(
        &format!("http://{}", proxy.address),
        "[[route]]\nmatch = 'POST /passed'\npass_key = true\n",
        &[],
    );
    let charges = |path: &str| {
        // The proxy repeats a request only if its connection was used before.
        assert_eq!(gate.send("GET /", "", "").status(), 201);
        assert_eq!(
            gate.send(&format!("POST {path}"), &format!("Idempotency-Key: {path}\r\n"), "")
                .status(),
            502
        );
        assert_eq!(
            gate.send(&format!("POST {path}"), &format!("Idempotency-Key: {path}\r\n"), "")
                .summary(),
            "409 needs-reconcile"
        );
        app.requests().iter().filter(|it| it.operation() == format!("POST {path}")).count()
    };
    assert_eq!(charges("/charge"), 1);
    // On a route that forwards `Idempotency-Key` unchanged, the Go proxy retries, and the charge
    // runs twice.
    assert_eq!(charges("/passed"), 2);
}
