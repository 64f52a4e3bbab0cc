//! Checks the code that is not Rust. Ruff and Biome check all of it. The other tools check each
//! file that `.ci/exempt` does not list, and the type checkers leave out tests.

use crate::needs::{GIT, GO, NODE, PYTHON, SHELLCHECK};
use crate::run::{Result, Runner, is_update, root};
use crate::suite::{Suite, suite};
use crate::tools;
use std::collections::{BTreeMap, BTreeSet};

const EXEMPT: &str = ".ci/exempt";

/// Checks the format and the lints of all Python, TypeScript and JavaScript. `UPDATE=1` fixes what
/// the tools can.
pub(crate) const ALL_FILES: [Suite; 2] = [
    suite("lint/python", &[PYTHON], "", |t, args| {
        let ruff = tools::ruff(t)?;
        let [check, format] =
            if is_update() { ["check --fix", "format"] } else { ["check", "format --check"] };
        t.run(&ruff, check, args).and(t.run(&ruff, format, args))
    }),
    suite("lint/javascript", &[NODE], "", |t, args| {
        let biome = tools::node_modules(t, "clients/typescript")? + "/.bin/biome";
        t.run(
            &biome,
            if is_update() {
                "check --write --error-on-warnings"
            } else {
                "ci --error-on-warnings"
            },
            args,
        )
    }),
];

pub(crate) const NEW_FILES: [Suite; 4] = [
    suite("lint/go", &[GO, GIT], "", go),
    suite("lint/shell", &[SHELLCHECK, GIT], "", shell),
    suite("lint/python-types", &[PYTHON, GIT], "", python_types),
    suite("lint/javascript-types", &[NODE, GIT], "", javascript_types),
];

const TSC: &str = "--ignoreConfig --noEmit --pretty false --allowJs --checkJs --strict --skipLibCheck \
    --target esnext --module nodenext --typeRoots clients/typescript/node_modules/@types --types node";

/// The files that are not exempt, including those that git does not track yet.
fn new_files(t: &Runner, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>> {
    let exempt =
        std::fs::read_to_string(root().join(EXEMPT)).map_err(|it| format!("{EXEMPT}: {it}"))?;
    let exempt = BTreeSet::from_iter(exempt.lines().filter(|line| !line.starts_with('#')));
    if let Some(gone) = exempt.iter().find(|file| !root().join(file).exists()) {
        return Err(format!("{EXEMPT} lists {gone}, which does not exist: remove or correct it"));
    }

    let (_, files) = t.output("git", "ls-files --cached --others --exclude-standard", &[])?;
    let is_new = |file: &&str| !exempt.contains(file) && root().join(file).is_file();
    Ok(files.lines().filter(is_new).filter(|file| is_wanted(file)).map(str::to_owned).collect())
}

/// Whether a file has one of these extensions, or is a script for one of these programs.
fn is_written_in(file: &str, extensions: &[&str], programs: &[&str]) -> bool {
    let name = file.rsplit('/').next().unwrap_or(file);
    if let Some((_, extension)) = name.rsplit_once('.') {
        return extensions.contains(&extension);
    }

    let text = std::fs::read_to_string(root().join(file)).unwrap_or_default();
    let shebang = text.lines().next().filter(|line| line.starts_with("#!")).unwrap_or_default();
    shebang.split(['/', ' ']).any(|word| programs.contains(&word))
}

fn is_test(file: &str) -> bool {
    file.split('/').any(|part| ["test", "tests"].contains(&part) || part.starts_with("test_"))
}

fn check_each(t: &Runner, files: &[String], program: &str, words: &str) -> Result {
    let results = Vec::from_iter(files.iter().map(|file| t.run(program, words, &[file])));
    results.into_iter().collect()
}

/// Runs a tool that also checks what the files import, or their whole packages. Only a finding in
/// one of `files` counts.
fn check_only(t: &Runner, files: &[&str], program: &str, words: &str, more: &[&str]) -> Result {
    let (has_passed, output) = t.output(program, words, more)?;
    let file_of = |line: &str| {
        let (file, place) = line.trim_start_matches("vet: ").split_once([':', '('])?;
        place
            .starts_with(|it: char| it.is_ascii_digit())
            .then(|| file.trim_start_matches("./").to_owned())
    };

    // Code that does not compile gets no other finding, whichever file has the error.
    let is_broken = output.lines().any(|it| it.starts_with("vet: ") || it.ends_with("(compile)"));
    let has_run = has_passed || (!is_broken && output.lines().any(|line| file_of(line).is_some()));
    let counts = |line: &&str| !has_run || file_of(line).is_some_and(|it| files.contains(&&*it));

    let findings = Vec::from_iter(output.lines().filter(counts));
    for finding in &findings {
        t.print(finding);
        t.results().remember(finding);
    }
    if has_run && findings.is_empty() { Ok(()) } else { Err(format!("{program} has findings")) }
}

fn go(t: &Runner, _: &[&str]) -> Result {
    let files = new_files(t, |file| file.ends_with(".go"))?;
    let staticcheck = tools::staticcheck(t)?;

    let mut modules = BTreeMap::<&str, Vec<&str>>::new();
    for file in &files {
        let mut directories = file.rmatch_indices('/').map(|(at, _)| file.split_at(at));
        let module = directories.find(|(it, _)| root().join(it).join("go.mod").exists());
        let (module, rest) = module.ok_or_else(|| format!("{file} is in no module"))?;
        modules.entry(module).or_default().push(&rest[1..]);
    }

    for (module, files) in modules {
        let t = t.in_directory(module);
        let package = |file: &&str| format!("./{}", file.rsplit_once('/').unwrap_or_default().0);
        let packages = BTreeSet::from_iter(files.iter().map(package));
        let packages = Vec::from_iter(packages.iter().map(String::as_str));

        let (_, changed) = t.output("gofmt", if is_update() { "-w" } else { "-l" }, &files)?;
        if !changed.is_empty() {
            return Err(format!("run gofmt in {module}: {}", changed.trim_end()));
        }
        check_only(&t, &files, "go", "vet", &packages)?;
        check_only(&t, &files, &staticcheck, "", &packages)?;
    }
    Ok(())
}

fn shell(t: &Runner, _: &[&str]) -> Result {
    let files = new_files(t, |file| is_written_in(file, &["sh", "bash"], &["sh", "bash"]))?;
    check_each(t, &files, "shellcheck", "--external-sources --source-path=SCRIPTDIR")
}

/// The Python client checks its own types. Each file is checked alone, because scripts share names.
fn python_types(t: &Runner, _: &[&str]) -> Result {
    let is_source = |file: &str| !is_test(file) && !file.starts_with("clients/python/src/");
    let files = new_files(t, |file| is_source(file) && is_written_in(file, &["py"], &["python3"]))?;

    let mypy = tools::own_python(t)? + "/bin/mypy";
    let flags = "--strict --follow-imports=silent --ignore-missing-imports --cache-dir=target/mypy";
    check_each(t, &files, &mypy, flags)
}

/// The TypeScript client checks its own types.
fn javascript_types(t: &Runner, _: &[&str]) -> Result {
    let is_source = |file: &str| !is_test(file) && !file.starts_with("clients/typescript/");
    let extensions = ["js", "mjs", "cjs", "ts"];
    let files = new_files(t, |file| is_source(file) && is_written_in(file, &extensions, &[]))?;
    let files = Vec::from_iter(files.iter().map(String::as_str));
    if files.is_empty() {
        return Ok(());
    }

    let tsc = tools::node_modules(t, "clients/typescript")? + "/.bin/tsc";
    check_only(t, &files, &tsc, TSC, &files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finding_in_a_new_file_or_a_broken_tool_fails() {
        let check = |script| check_only(&Runner::default(), &["new.go"], "sh", "-c", &[script]);

        assert!(check("echo 'old.go:3:1: unused'; exit 1").is_ok());
        assert!(check("echo './new.go:3:1: unused'; exit 1").is_err());
        assert!(check("echo 'vet: old.go:3:1: undefined: x'; exit 1").is_err());
        assert!(check("echo 'no such package'; exit 1").is_err());
    }
}
