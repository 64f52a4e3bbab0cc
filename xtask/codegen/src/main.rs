//! Generates `crates/wire/src/gen` from `proto/`: message types, the method of each request, and
//! the encoded descriptors.
//!
//! The output only depends on the proto files and on the pinned versions of the generators, byte
//! for byte. `--check` writes nothing, and fails with the names of all files that are stale or left
//! over.
//!
//! It generates no clients and servers, because both sides call by the path of a method, and no
//! well-known types, because our messages use none. No `protoc` is needed: the compiler is a
//! library. `proto/` must be two directories above this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use prost_build::{Module, Service, ServiceGenerator};
use protox::prost_reflect::prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

const USAGE: &str = "usage: tenure-codegen [--check]";
/// The encoded descriptors of every file, in `gen/`.
const DESCRIPTORS: &str = "descriptors.bin";
/// The file in `gen/` with the comments from our own proto files: one line per service, method,
/// message or field, with its name, a tab and the comment.
const DESCRIPTIONS: &str = "descriptions.txt";
/// The package whose comments are included.
const DESCRIBED: &str = "tenure.v1";
/// A file that is generated for the HTTP annotations and then dropped, because only the descriptors
/// need them.
const UNWANTED: &str = "google.api.rs";

/// The contents of files, by name.
type Files = BTreeMap<String, Vec<u8>>;

fn main() -> ExitCode {
    match run() {
        Ok(summary) => {
            println!("{summary}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<String> {
    let check = match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [] => false,
        [flag] if flag == "--check" => true,
        _ => bail!("{USAGE}"),
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
        .context("the root of the workspace")?;
    let directory = root.join("crates/wire/src/gen");
    let fresh = generate(&root.join("proto"))?;
    let stale = differences(&fresh, &read(&directory)?);
    if check && !stale.is_empty() {
        let names = stale.join(", ");
        bail!(
            "stale files in crates/wire/src/gen: {names}\n\
             hint: run `cargo xtask codegen` and commit the result"
        );
    }
    // Files that are up to date are not written, so that nothing is rebuilt.
    for name in stale {
        let path = directory.join(&name);
        match fresh.get(&name) {
            Some(content) => fs::write(path, content),
            None => fs::remove_file(path),
        }
        .with_context(|| format!("cannot write {name}"))?;
    }
    Ok(format!("{} generated files are fresh", fresh.len()))
}

/// Compiles every file below `proto`, and returns the contents of `gen/`.
fn generate(proto: &Path) -> Result<Files> {
    let sources = sources(proto)?;
    // The generated code needs the proto comments. The descriptors omit them, which saves a third
    // of their size.
    let commented = compile(proto, &sources, true)?.file_descriptor_set();
    let descriptions = descriptions(&commented);
    let mut config = prost_build::Config::new();
    // Ordered maps, so that equal messages have equal bytes.
    config.bytes(["."]).btree_map(["."]).service_generator(Box::new(Methods::new(&commented)));
    // These fields are rare, and would enlarge the request or the reply of every call.
    for field in [
        "IdempotencyRecord.step",
        "IdempotencyRecord.earlier",
        "DeliveredJob.ended",
        "Job.ended",
        "StepOutcomeRequest.decision",
        "StepOutcomeReply.record",
    ] {
        config.boxed(format!(".tenure.v1.{field}"));
    }
    let by_package = commented
        .file
        .into_iter()
        .map(|file| (Module::from_protobuf_package_name(file.package()), file));
    let modules = config.generate(by_package.collect()).context("cannot generate the code")?;
    let mut files: Files = modules
        .into_iter()
        .map(|(module, code)| (module.to_file_name_or("_"), code.into_bytes()))
        .collect();
    files.remove(UNWANTED);
    files.insert(DESCRIPTIONS.to_owned(), descriptions.into_bytes());
    // Encoded by the compiler itself, because the plain descriptor types lose the HTTP annotations.
    files.insert(
        DESCRIPTORS.to_owned(),
        compile(proto, &sources, false)?.encode_file_descriptor_set(),
    );
    Ok(files)
}

/// The leading comments of everything with a name, sorted by name.
fn descriptions(set: &FileDescriptorSet) -> String {
    let mut lines = Vec::new();
    for file in set.file.iter().filter(|file| file.package() == DESCRIBED) {
        for location in file.source_code_info.iter().flat_map(|info| &info.location) {
            let text = location.leading_comments().split_whitespace().collect::<Vec<_>>().join(" ");
            if let (Some(name), false) = (name_at(file, &location.path), text.is_empty()) {
                lines.push(format!("{DESCRIBED}.{name}\t{text}\n"));
            }
            // The header of common.proto has a list with the items "`name`: description".
            let common = text
                .split_once("Common fields")
                .and_then(|(_, rest)| rest.split(" Fields:").next());
            let items = common
                .into_iter()
                .flat_map(|list| list.split(" - `"))
                .filter_map(|it| it.split_once("`: "));
            lines.extend(items.map(|(name, text)| format!("{name}\t{text}\n")));
        }
    }
    lines.sort();
    lines.concat()
}

/// Writes a line for each request, with the path of its method and the type of the reply, and a
/// line for each reply, with its name. The macros are in `crates/wire/src/lib.rs`.
struct Methods {
    /// The full names of the messages that have a `namespace` field.
    in_namespace: BTreeSet<String>,
    with_header: BTreeSet<String>,
    /// Messages that are already written. A request type that two methods share belongs to the
    /// first one.
    written: BTreeSet<String>,
}

impl Methods {
    fn new(set: &FileDescriptorSet) -> Self {
        let with = |name: &str| {
            let messages = set
                .file
                .iter()
                .flat_map(|file| file.message_type.iter().map(move |it| (file.package(), it)));
            messages
                .filter(|(_, message)| message.field.iter().any(|field| field.name() == name))
                .map(|(package, message)| format!(".{package}.{}", message.name()))
                .collect()
        };
        Self {
            in_namespace: with("namespace"),
            with_header: with("header"),
            written: BTreeSet::new(),
        }
    }
}

impl ServiceGenerator for Methods {
    fn generate(&mut self, service: Service, code: &mut String) {
        let Service { package, proto_name, methods, .. } = service;
        for method in methods {
            let (request, reply) = (method.input_type, method.output_type);
            if self.written.insert(method.input_proto_type.clone()) {
                let namespace = if self.in_namespace.contains(&method.input_proto_type) {
                    ", namespace"
                } else {
                    ""
                };
                let path = format!("/{package}.{proto_name}/{}", method.proto_name);
                code.push_str(&format!("method!({request}, \"{path}\", {reply}{namespace});\n"));
            }
            if self.written.insert(method.output_proto_type.clone()) {
                let name = method.output_proto_type.rsplit('.').next().unwrap_or_default();
                let header = if self.with_header.contains(&method.output_proto_type) {
                    ", header"
                } else {
                    ""
                };
                code.push_str(&format!("reply!({reply}, \"{package}\", \"{name}\"{header});\n"));
            }
        }
    }
}

/// The name of the element at a path of field numbers and indexes, as `descriptor.proto` defines
/// them.
fn name_at(file: &FileDescriptorProto, path: &[i32]) -> Option<String> {
    let at = |index: i32| usize::try_from(index).ok();
    match path {
        [6, service] => Some(file.service.get(at(*service)?)?.name().to_owned()),
        [6, service, 2, method] => {
            let service = file.service.get(at(*service)?)?;
            Some(format!("{}.{}", service.name(), service.method.get(at(*method)?)?.name()))
        }
        [4, message, rest @ ..] => in_message(file.message_type.get(at(*message)?)?, rest),
        [5, kind] => Some(file.enum_type.get(at(*kind)?)?.name().to_owned()),
        _ => None,
    }
}

fn in_message(message: &DescriptorProto, path: &[i32]) -> Option<String> {
    let at = |index: i32| usize::try_from(index).ok();
    let inner = match path {
        [] => return Some(message.name().to_owned()),
        [2, field] => message.field.get(at(*field)?)?.name().to_owned(),
        [3, nested, rest @ ..] => in_message(message.nested_type.get(at(*nested)?)?, rest)?,
        _ => return None,
    };
    Some(format!("{}.{inner}", message.name()))
}

fn compile(proto: &Path, sources: &[PathBuf], comments: bool) -> Result<protox::Compiler> {
    let mut compiler = protox::Compiler::new([proto])?;
    compiler.include_imports(true).include_source_info(comments);
    compiler.open_files(sources)?;
    Ok(compiler)
}

/// Every proto file below `directory`, sorted, because their order determines the output.
fn sources(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
    {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(sources(&path)?);
        } else if path.extension().is_some_and(|it| it == "proto") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// The files of a directory without subdirectories.
fn read(directory: &Path) -> Result<Files> {
    let mut files = Files::new();
    for entry in
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
    {
        let path = entry?.path();
        let content = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        files.insert(path.file_name().unwrap_or_default().to_string_lossy().into_owned(), content);
    }
    Ok(files)
}

/// The names of files that are missing, left over or different.
fn differences(fresh: &Files, existing: &Files) -> Vec<String> {
    let names: BTreeSet<&String> = fresh.keys().chain(existing.keys()).collect();
    names.into_iter().filter(|name| fresh.get(*name) != existing.get(*name)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(of: &[(&str, &str)]) -> Files {
        of.iter().map(|(name, content)| ((*name).to_owned(), content.as_bytes().to_vec())).collect()
    }

    #[test]
    fn stale_files_are_named() {
        let fresh = files(&[("a", "1"), ("b", "2"), ("c", "3")]);
        assert_eq!(differences(&fresh, &fresh), Vec::<String>::new());
        let existing = files(&[("a", "1"), ("b", "x"), ("d", "4")]);
        assert_eq!(differences(&fresh, &existing), ["b", "c", "d"]);
    }

    #[test]
    fn one_input_gives_one_output() -> Result<()> {
        let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
        let first = generate(&proto)?;
        assert!(first.contains_key("tenure.v1.rs") && !first.contains_key(UNWANTED));
        assert_eq!(differences(&generate(&proto)?, &first), Vec::<String>::new());
        Ok(())
    }
}
