//! The `gridkv` binary: the server and its command-line tools.

mod allocator;
mod cli;
mod log;
mod supervisor;

// The binary's tests are built together with the library's fuzz targets, so they must link the
// fuzzing engine.
#[cfg(test)]
use gridkv_fuzz as _;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::error::ContextKind;
use clap::{Arg, ArgMatches, Command};
use gridkv::Engine;
use gridkv::config::{Config, OPTIONS, OptionInfo};
use gridkv::node::ReloadReport;
use gridkv::storage::{Backend, Registry, Retention};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::stdio::stderr;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::allocator::Purger;
use self::log::Log;
use self::supervisor::Supervisor;

/// Interval at which the main thread checks for signals and shutdown requests.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// File descriptors needed in addition to those of the clients.
const RESERVED_DESCRIPTORS: u64 = 1_024;

fn main() -> ExitCode {
    let matches = match command().try_get_matches() {
        Ok(matches) => matches,
        Err(error) if !error.use_stderr() => {
            // Print the help or version. An error means that the reader has gone away.
            let _ = error.print();
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            let status = fail(&describe_usage_error(&error));
            // For `check`, status 1 means that the data is damaged.
            let is_check = std::env::args_os().nth(1).is_some_and(|it| it == "check");
            return if is_check { ExitCode::from(2) } else { status };
        }
    };
    let (subcommand, matches) = matches.subcommand().unwrap_or(("node", &matches));
    let hide_error = hide_secrets(matches);
    if let Some(status) = cli::run(subcommand, matches, command) {
        return status;
    }
    let config = match load_config(matches) {
        Ok(config) => config,
        Err(error) => return fail(&error),
    };
    match subcommand {
        "config" => return cli::config::run(&config, matches),
        "doctor" => return cli::doctor::run(&config),
        _ => {}
    }
    let mut log = match Log::start(&config) {
        Ok(log) => log,
        Err(error) => return fail(&error),
    };
    if let Some(error) = hide_error {
        tracing::warn!(
            %error,
            "secrets on the command line are visible to other users; use environment variables"
        );
    }
    let result = run(config, &mut log, || load_config(matches));
    log.finish();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

/// Re-executes the binary with secrets moved from its arguments to environment variables, because
/// other users can read a process's command line but not its environment. Returns `None` if there
/// are no secrets, or the error if `exec` fails.
fn hide_secrets(matches: &ArgMatches) -> Option<std::io::Error> {
    let has_secret_value = |option: &&OptionInfo| {
        // Not every subcommand has these flags.
        let value = matches.try_get_one::<String>(option.name).ok().flatten();
        value.is_some_and(|value| option.is_secret(value))
    };
    let secret_options: Vec<&OptionInfo> = OPTIONS.iter().filter(has_secret_value).collect();
    if secret_options.is_empty() {
        return None;
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let (mut public_arguments, mut variables) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy();
        let (flag, value) =
            text.split_once('=').map_or((&*text, None), |(flag, value)| (flag, Some(value)));
        let Some(option) = secret_options.iter().find(|option| flag == flag_name(option)) else {
            public_arguments.push(argument);
            continue;
        };
        let value = value.map_or_else(|| arguments.next().unwrap_or_default(), Into::into);
        variables.push((format!("GRIDKV_{}", option.name.to_uppercase()), value));
    }
    assert!(!variables.is_empty(), "a value that was parsed is among the arguments");
    Some(match std::env::current_exe() {
        Ok(program) => {
            let mut command = std::process::Command::new(program);
            command.arg0(name).args(public_arguments).envs(variables).exec()
        }
        Err(error) => error,
    })
}

fn flag_name(option: &OptionInfo) -> String {
    format!("--{}", option.name.replace('_', "-"))
}

/// Defines the command line. Every configuration option is a flag, with or without a subcommand.
fn command() -> Command {
    let with_options = |command: Command| {
        let config = Arg::new("config").long("config").value_name("FILE");
        let config = config.help("reads options from a TOML file (also GRIDKV_CONFIG)");
        let flag = |option: &'static OptionInfo| {
            let default = if option.default.is_empty() { "empty" } else { option.default };
            let flag = Arg::new(option.name)
                .long(option.name.replace('_', "-"))
                .value_name(option.value)
                .help_heading(option.group())
                .help(format!("{} [default: {default}]", option.help));
            // A boolean flag without a value means `true`.
            let is_switch = option.value == "true|false";
            if is_switch { flag.num_args(0..=1).default_missing_value("true") } else { flag }
        };
        command.arg(config).args(OPTIONS.iter().map(flag))
    };
    let node = with_options(Command::new("node").about("runs a node (the default subcommand)"));
    let config = cli::config::command(with_options(Command::new("config")));
    let doctor = Command::new("doctor").about("checks that this machine suits the configuration");
    with_options(Command::new("gridkv"))
        .about("A replicated, Redis-compatible key-value store: thread-per-core, on io_uring.")
        .version(env!("CARGO_PKG_VERSION"))
        .args_conflicts_with_subcommands(true)
        .subcommand(node)
        .subcommand(config)
        .subcommand(with_options(doctor))
        .subcommands(cli::commands())
}

/// The options that admit more clients or nodes if they are empty.
const PROTECTIONS: [&str; 5] =
    ["password", "acl_file", "cluster_secret", "trusted_keys", "cluster_key"];

/// Reads the configuration: defaults, then the file, then the environment, then the flags.
fn load_config(matches: &ArgMatches) -> Result<Config, String> {
    let mut config = Config::default();
    let file = matches.get_one::<String>("config").cloned();
    if let Some(file) = file.or_else(|| std::env::var("GRIDKV_CONFIG").ok()) {
        let text = std::fs::read_to_string(&file).map_err(|error| format!("{file}: {error}"))?;
        config.set_from_toml(&text, &file).map_err(|error| {
            cli::redis_options::hint_for_file(&text)
                .map_or_else(|| error.to_string(), |hint| format!("{file} is {hint}"))
        })?;
        config.file = std::path::absolute(&file).ok();
    }
    let is_set = |config: &Config, name| config.text(name).is_some_and(|it| !it.is_empty());
    let protections: Vec<_> = PROTECTIONS.into_iter().filter(|it| is_set(&config, it)).collect();
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        if let Some(name) = name.to_str().filter(|it| it.starts_with("GRIDKV_")) {
            let value = value.into_string().map_err(|_| format!("{name} is not valid UTF-8"))?;
            variables.push((name.to_owned(), value));
        }
    }
    config.set_from_environment(variables.into_iter()).map_err(|error| error.to_string())?;
    for option in OPTIONS {
        if let Some(text) = matches.get_one::<String>(option.name) {
            let flag = flag_name(option);
            // Typically the result of `$(cat FILE)` with a missing file.
            if option.name == "cluster_secret" && text.trim().is_empty() {
                return Err(format!("{flag} is empty; omit it to use the password, or no secret"));
            }
            config.set_from(option.name, text, &flag).map_err(|error| error.to_string())?;
            config.overridden.insert(option.name);
        }
    }
    if let Some(name) = protections.into_iter().find(|it| !is_set(&config, it)) {
        return Err(format!("an empty flag or variable would remove the file's `{name}`"));
    }
    Ok(config)
}

/// Makes SIGHUP set `reload`, and SIGTERM and SIGINT set `stop`.
fn register_signals(reload: &Arc<AtomicBool>, stop: &Arc<AtomicBool>) -> std::io::Result<()> {
    signal_hook::flag::register(SIGHUP, Arc::clone(reload))?;
    for signal in [SIGTERM, SIGINT] {
        // The first signal requests a graceful shutdown; the second exits immediately.
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(stop))?;
        signal_hook::flag::register(signal, Arc::clone(stop))?;
    }
    Ok(())
}

/// Runs a node until it is asked to stop. Reloads the configuration on SIGHUP.
fn run(
    config: Config,
    log: &mut Log,
    load_config: impl Fn() -> Result<Config, String>,
) -> Result<(), String> {
    raise_descriptor_limit(config.max_clients);
    let is_reload_requested = Arc::new(AtomicBool::new(false));
    let is_stop_requested = Arc::new(AtomicBool::new(false));
    register_signals(&is_reload_requested, &is_stop_requested)
        .map_err(|error| format!("cannot install signal handlers: {error}"))?;
    let (storage, max_memory) = (config.storage.clone(), config.max_memory);
    let engine = Engine::builder().config(config).open().map_err(|error| error.to_string())?;
    allocator::tune_for_memory_limit(max_memory, engine.core_count());
    let retention = Registry::new().get(&storage).map(Backend::retention);
    if retention.is_ok_and(|retention| retention != Retention::Disk) {
        tracing::warn!("storage is {storage}: all keys are lost when this process exits");
    }
    let listen: Vec<String> = engine.listen_addresses().map(ToString::to_string).collect();
    let listen = if listen.is_empty() { "off".to_owned() } else { listen.join(",") };
    let admin = engine.admin_address().map_or_else(|| "off".to_owned(), |it| it.to_string());
    let cpus = engine.cpus();
    tracing::info!(%listen, %admin, ?cpus, "ready");
    let mut supervisor = Supervisor::new(&engine);
    let mut purger = Purger::new();
    while !is_stop_requested.load(Ordering::Acquire)
        && !engine.shutdown_requested()
        && engine.handle().stopped_cores().is_empty()
    {
        std::thread::sleep(POLL_INTERVAL);
        purger.tick();
        log.report_dropped();
        log.update_filter(engine.log_filter());
        if is_reload_requested.swap(false, Ordering::AcqRel) {
            supervisor.notify_reloading();
            reload(&engine, &load_config);
        }
        supervisor.notify_health();
    }
    supervisor.notify_stopping();
    tracing::info!("stopping: sending outstanding replies to clients");
    let has_conflict = engine.has_identity_conflict();
    let result = engine.shutdown();
    if has_conflict {
        return Err("another running node has this node's identity; see the log".to_owned());
    }
    result.map_err(|error| format!("{error}; restart the node"))?;
    tracing::info!("stopped");
    Ok(())
}

/// Rereads the configuration and applies the changes.
fn reload(engine: &Engine, load_config: impl Fn() -> Result<Config, String>) {
    match engine.reload_from(load_config) {
        Ok(ReloadReport { changed, needs_restart, .. }) => {
            tracing::info!(?changed, ?needs_restart, "configuration reloaded");
        }
        Err(error) => tracing::error!(error, "configuration reload failed; nothing was changed"),
    }
}

/// Raises the soft limit on open files, up to the hard limit. Each log file stays open, so the need
/// grows with the data as well as with `max_clients`.
fn raise_descriptor_limit(max_clients: usize) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    /// The kernel's default for `fs.nr_open`, and enough for 64 TiB in files of the default size.
    const AMPLE: u64 = 1 << 20;
    let needed = max_clients as u64 + RESERVED_DESCRIPTORS;
    let limit = getrlimit(Resource::Nofile);
    let wanted = needed.max(AMPLE).min(limit.maximum.unwrap_or(u64::MAX));
    let mut allowed = limit.current.unwrap_or(u64::MAX);
    if allowed < wanted
        && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit }).is_ok()
    {
        allowed = wanted;
    }
    if allowed < needed {
        tracing::warn!(
            allowed,
            needed,
            "too few file descriptors for max_clients; raise RLIMIT_NOFILE (ulimit -n)"
        );
    }
}

/// Returns a hint for a Redis flag, or else clap's message and tip without the usage text.
fn describe_usage_error(error: &clap::Error) -> String {
    // Redis hints apply only to the node's flags, not to those of the tools.
    let subcommand = std::env::args_os().nth(1).unwrap_or_default();
    let is_tool = cli::commands().any(|tool| subcommand == tool.get_name());
    if !is_tool
        && let Some(flag) = error.get(ContextKind::InvalidArg)
        && let Some(hint) = cli::redis_options::hint_for_flag(&flag.to_string())
    {
        return hint;
    }
    let error = error.to_string();
    let parts = error.split("\n\n").take_while(|part| !part.starts_with("Usage:"));
    let parts: Vec<&str> = parts.map(|part| part.trim().trim_start_matches("error: ")).collect();
    format!("{} (gridkv --help lists the options)", parts.join("; "))
}

/// Prints one line to standard error and returns a failure status.
fn fail(error: &str) -> ExitCode {
    let line = error.lines().collect::<Vec<_>>().join(" ");
    // Errors are ignored because they cannot be reported anywhere. This bypasses `std`, whose
    // stderr lock the log thread may hold for as long as the reader is stuck.
    let errors = stderr();
    let mut fds = [PollFd::new(&errors, PollFlags::OUT)];
    let timeout = Timespec { tv_sec: 1, tv_nsec: 0 };
    if poll(&mut fds, Some(&timeout)).is_ok_and(|count| count > 0) {
        let _ = rustix::io::write(errors, format!("gridkv: {line}\n").as_bytes());
    }
    ExitCode::FAILURE
}
