//! The `soak` binary: runs real nodes under load and faults for hours, checks them against a
//! model, and watches their memory.

#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use gridkv_tests::process::{eprint_line, interrupt_flag, print_line};
use gridkv_tests::soak::{LOAD_NAMES, Options, Profile, fault_names, run};

fn main() -> ExitCode {
    let matches = command().get_matches();
    let out_dir = matches.get_one::<PathBuf>("out").cloned();
    let temp_dir = std::env::temp_dir().join(format!("gridkv-soak-{}", std::process::id()));
    let options = options(&matches, out_dir.unwrap_or_else(|| temp_dir.clone()));
    let (seed, out) = (options.seed, options.out.display());
    let program = gridkv_tests::server::path().display();
    print_line(&format!("{program}, seed {seed}; logs and samples in {out}"));
    let created = std::fs::create_dir_all(&options.out).map_err(|error| format!("{out}: {error}"));
    if let Err(failure) = created.and_then(|()| run(&options, interrupt_flag(), print_line)) {
        eprint_line(&format!("FAILED: {failure}\nseed {seed}; logs and samples in {out}"));
        return ExitCode::FAILURE;
    }
    // The directory does not exist if `--out` was given.
    let _ = std::fs::remove_dir_all(temp_dir);
    ExitCode::SUCCESS
}

fn command() -> Command {
    let option = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).help(help)
    };
    let time = |name, help, default: &'static str| {
        option(name, "TIME", help).default_value(default).value_parser(humantime::parse_duration)
    };
    let hours = option("hours", "H", "length of the run, such as 0.5").default_value("2");
    let minutes = option("minutes", "M", "length of the run in minutes").conflicts_with("hours");
    let seed =
        option("seed", "N", "random seed for options, faults and requests [default: random]");
    let faults = option("faults", "NAME,...", "inject only these faults").value_delimiter(',');
    let loads = option("loads", "NAME,...", "draw overloads from these loads").value_delimiter(',');
    let node =
        option("node", "OPTIONS", "extra node options, such as '--transport quic --storage lsm'");
    let out = option("out", "DIR", "keep logs and samples in DIR, even if the run passes");
    let backlog = option("backlog", "JOBS", "keep this many jobs of 1 KB in three more queues");
    let defaults = "like --fixed, with the server's default buffers, log files and timeouts";
    let fixed = "look for leaks in three nodes with fixed options, without overloads";
    Command::new("soak")
        .about("Runs nodes with random options under load and faults, and checks replies and memory.")
        .after_help("Some faults need root, iproute2, e2fsprogs or libfaketime. Without them, select other faults with --faults.")
        .arg(hours.value_parser(parse_positive))
        .arg(minutes.value_parser(parse_positive))
        .arg(time("fault-every", "time between faults", "1min"))
        .arg(time("check-every", "time between full checks; there is one at the end", "1h"))
        .arg(time("pause", "pause of each writer between requests", "10ms"))
        .arg(backlog.value_parser(value_parser!(usize)))
        .arg(Arg::new("defaults").long("defaults").action(ArgAction::SetTrue).help(defaults))
        .arg(Arg::new("fixed").long("fixed").action(ArgAction::SetTrue).help(fixed))
        .arg(seed.value_parser(value_parser!(u64)))
        .arg(faults.value_parser(fault_names()))
        .arg(loads.value_parser(LOAD_NAMES).default_values(LOAD_NAMES))
        .arg(node.allow_hyphen_values(true).value_parser(parse_pairs))
        .arg(out.value_parser(value_parser!(PathBuf)))
}

fn parse_positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|it| *it > 0.0 && *it < 1e6).ok_or("expected a positive number")
}

fn parse_pairs(text: &str) -> Result<Vec<(String, String)>, &'static str> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let pair = |words: &[&str]| match words {
        [option, value] => Ok(((*option).to_owned(), (*value).to_owned())),
        _ => Err("each option needs a value"),
    };
    words.chunks(2).map(pair).collect()
}

fn options(matches: &ArgMatches, out: PathBuf) -> Options {
    let time = |name| *matches.get_one::<Duration>(name).expect("the flag has a default");
    let hours = matches.get_one::<f64>("hours").expect("the flag has a default");
    let minutes = matches.get_one::<f64>("minutes").copied().unwrap_or(hours * 60.0);
    let faults = match matches.get_many::<String>("faults") {
        Some(names) => names.cloned().collect(),
        None => fault_names().into_iter().map(str::to_owned).collect(),
    };
    Options {
        duration: Duration::from_secs_f64(minutes * 60.0),
        fault_interval: time("fault-every"),
        check_interval: time("check-every"),
        pause: time("pause"),
        seed: matches.get_one("seed").copied().unwrap_or_else(|| fastrand::u64(..)),
        faults,
        loads: matches.get_many("loads").expect("the flag has a default").cloned().collect(),
        backlog: matches.get_one("backlog").copied().unwrap_or(0),
        profile: match (matches.get_flag("defaults"), matches.get_flag("fixed")) {
            (true, _) => Profile::Defaults,
            (_, true) => Profile::Fixed,
            _ => Profile::Drawn,
        },
        node_options: matches.get_one("node").cloned().unwrap_or_default(),
        out,
    }
}
