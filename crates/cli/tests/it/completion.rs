//! Shell completion, tested with the scripts of `tenure completion`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::{Server, TENURE, assert_fast, isolated, ok, run};

/// The completions that bash offers for the last word of a line.
fn offered(endpoint: &str, command_timeout: &str, line: &str) -> Vec<String> {
    // The script calls `tenure` by its name.
    let directory = Path::new(TENURE).parent().unwrap().display();
    let ask = r#"
        source <(tenure completion bash)
        read -ra COMP_WORDS <<< "$LINE"
        [[ $LINE != *" " ]] || COMP_WORDS+=("")
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1)) COMP_TYPE=9
        _clap_complete_tenure tenure "${COMP_WORDS[COMP_CWORD]}" 2> errors
        printf '%s\n' "${COMPREPLY[@]}"
        cat errors"#;
    let path = format!("{directory}:{}", std::env::var("PATH").unwrap());
    let here = tempfile::tempdir().unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-c", ask]).current_dir(here.path()).env("LINE", line).env("PATH", path);
    bash.env("TENURE_ENDPOINTS", endpoint).env("TENURE_COMMAND_TIMEOUT", command_timeout);
    let output = run(isolated(&mut bash), "");
    assert!(output.stderr.is_empty(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap().split_whitespace().map(str::to_owned).collect()
}

#[test]
fn completion_offers_commands_flags_and_names() {
    let server = Server::start(&[]);
    let address = server.address.as_str();
    for queue in ["mails", "maps", "reports", "mad$(touch`x`)"] {
        ok(address, &["queue", "put", queue, "x"]);
    }
    ok(address, &["put", "greeting", "hello"]);
    let check = |line: &str, expected: &[&str]| {
        assert_eq!(offered(address, "1h", line), expected, "{line}")
    };
    check("tenure que", &["queue"]);
    check("tenure queue red", &["redrive"]);
    check("tenure lock --non", &["--nonblock"]);
    check("tenure status --output js", &["json", "jsonl"]);
    // A name that the shell would execute is not offered.
    check("tenure queue work ma", &["mails", "maps"]);
    check("tenure get gr", &["greeting"]);
    check("tenure call locks:f", &["locks:force-release"]);
    ok(address, &["lock", "jobs/nightly", "--min-hold", "10m", "true"]);
    check("tenure lock jobs/", &["jobs/nightly"]);
    // Completion uses the `--endpoints` flag of the command line that is being completed.
    let line = format!("tenure queue jobs --endpoints {address} re");
    assert_eq!(offered("127.0.0.1:1", "1h", &line), ["reports"]);
}

#[test]
fn completion_without_a_server_has_its_own_timeout_and_is_silent() {
    // This server accepts connections, but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for endpoint in ["127.0.0.1:1".to_owned(), silent.local_addr().unwrap().to_string()] {
        let asked = Instant::now();
        // Completion has its own timeout. It would hang if it used the `--command-timeout` of the
        // command line that is being completed.
        let words = offered(&endpoint, "5s", "tenure --command-timeout 1h queue work ");
        assert!(!words.iter().any(|word| !word.starts_with('-')));
        assert_fast("a tab", asked.elapsed(), Duration::from_secs(4));
    }
}

#[test]
fn every_shell_gets_a_script() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        assert!(ok("127.0.0.1:1", &["completion", shell]).contains("_TENURE_COMPLETE"), "{shell}");
    }
}

#[test]
fn each_command_has_a_man_page() {
    let directory = tempfile::tempdir().unwrap();
    ok("127.0.0.1:1", &["man-pages", directory.path().to_str().unwrap()]);
    let page = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
    assert!(page("tenure.1").contains("tenure\\-lock(1)"));
    assert!(page("tenure-lock.1").contains("Take this many of its permits"));
    assert!(page("tenure-queue-work.1").contains("visibility"));
}
