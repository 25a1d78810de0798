//! Tests with common client libraries. `tests/clients` has a test program for each language, whose
//! dependencies are installed from the package registries. If a runtime or registry is unavailable,
//! the test prints a note and skips that language.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::node::{Node, SHAPES, builder};
use gridkv_tests::process::eprint_line;

/// Returns the build directory for a language's test program.
fn build_directory(language: &str) -> PathBuf {
    let target = std::env::var("CARGO_TARGET_DIR").unwrap_or_else(|_| "target".to_owned());
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let build_directory = repository.join(target).join("clients").join(language);
    std::fs::create_dir_all(&build_directory).expect("there is free space");
    build_directory.canonicalize().expect("it is there")
}

fn sources(language: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(language)
}

/// Runs an installation step. Returns `true` on success; otherwise prints the reason.
fn try_setup(language: &str, command: &mut Command) -> bool {
    let reason = match command.output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => {
            String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("").to_owned()
        }
        Err(error) => error.to_string(),
    };
    let program = command.get_program();
    eprint_line(&format!("the clients in {language} are NOT tried: {program:?}: {reason}"));
    false
}

/// Runs a test program against a node with all the features that the programs use.
fn run_on_node(command: &mut Command) {
    let node = Node::open(gridkv_tests::node::with(builder(SHAPES[1]), "keyspace_events", "KEA"));
    let output = command.arg(node.address.port().to_string()).output().expect("the program starts");
    assert!(output.status.success() && output.stdout.ends_with(b"well\n"), "{output:?}");
}

/// Runs a test program that uses a cluster-aware client. The program must keep working without
/// errors while one of three nodes is killed.
fn run_on_cluster(command: &mut Command) {
    let mut cluster = Cluster::start(3, &Spec::memory());
    cluster.wait_for_masters(3);
    let address = cluster.members[0].program().address;
    command.arg(address.ip().to_string()).arg(address.port().to_string());
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut program = piped.spawn().expect("the program starts");
    let mut output = BufReader::new(program.stdout.take().expect("it is piped"));
    let (mut ready, mut rest) = (String::new(), String::new());
    output.read_line(&mut ready).expect("the output is UTF-8");
    if ready == "ready\n" {
        cluster.kill_and_detect(&[2]);
        let mut input = program.stdin.take().expect("it is piped");
        // The program may have exited already, in which case its output contains the reason.
        let _ = input.write_all(b"end\n");
        output.read_to_string(&mut rest).expect("the output is UTF-8");
    }
    let errors = program.wait_with_output().expect("the program exits").stderr;
    let errors = String::from_utf8_lossy(&errors);
    assert!(ready == "ready\n" && rest.ends_with("well\n"), "{ready}{rest}\n{errors}");
}

#[test]
fn programs_in_python_work_unchanged() {
    let build_directory = build_directory("python");
    let python = build_directory.join("bin/python");
    let requirements = sources("python").join("requirements.txt");
    if !python.exists()
        && !try_setup("python", Command::new("python3").args(["-m", "venv"]).arg(&build_directory))
    {
        return;
    }
    let install =
        ["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check", "-r"];
    if try_setup("python", Command::new(&python).args(install).arg(requirements)) {
        run_on_node(Command::new(&python).arg(sources("python").join("uses.py")));
        run_on_cluster(Command::new(&python).arg(sources("python").join("cluster.py")));
        run_on_cluster(Command::new(&python).arg(sources("python").join("near_caches.py")));
    }
}

#[test]
fn programs_in_javascript_work_unchanged() {
    let build_directory = build_directory("node");
    for file in ["package.json", "uses.mjs", "cluster.mjs"] {
        std::fs::copy(sources("node").join(file), build_directory.join(file)).unwrap();
    }
    let install = ["install", "--silent", "--no-audit", "--no-fund"];
    if try_setup("node", Command::new("npm").args(install).current_dir(&build_directory)) {
        run_on_node(Command::new("node").arg(build_directory.join("uses.mjs")));
        run_on_cluster(Command::new("node").arg(build_directory.join("cluster.mjs")));
    }
}

/// Test programs whose runtimes and libraries are Debian packages installed by `.ci/run`. Each
/// entry has the language, a command that checks whether they are installed, and the command to
/// run.
const DEBIAN_CLIENTS: [(&str, &[&str], &[&str]); 4] = [
    ("PHP", &["php", "-r", "exit(extension_loaded('redis') ? 0 : 1);"], &["php", "uses.php"]),
    ("Ruby", &["ruby", "-e", "require 'redis'"], &["ruby", "uses.rb"]),
    ("Go", &["ls", "/usr/share/gocode/src/github.com/gomodule/redigo"], &["go", "run", "uses.go"]),
    ("the shell", &["redis-benchmark", "--version"], &["sh", "uses.sh"]),
];

#[test]
fn php_ruby_go_and_shell_clients_work() {
    for (language, probe, program) in DEBIAN_CLIENTS {
        if try_setup(language, Command::new(probe[0]).args(&probe[1..])) {
            let mut command = Command::new(program[0]);
            command.args(&program[1..]).current_dir(sources("debian"));
            command.env("GO111MODULE", "off").env("GOPATH", "/usr/share/gocode");
            command.env("GOCACHE", build_directory("go"));
            run_on_node(&mut command);
        }
    }
}
