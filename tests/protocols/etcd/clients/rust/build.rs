//! Finds the tests that `etcd-client` ships in its package.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=Cargo.lock");
    let cargo = std::env::var("CARGO").expect("cargo sets it");
    let output = Command::new(cargo).args(["metadata", "--format-version", "1"]).output().expect("cargo starts");
    let metadata = String::from_utf8(output.stdout).expect("JSON is text");
    let directory = metadata
        .split('"')
        .find_map(|text| text.strip_suffix("/Cargo.toml").filter(|directory| directory.contains("/etcd-client-")))
        .expect("etcd-client is a dependency");
    println!("cargo:rustc-env=ETCD_CLIENT={directory}");
}
