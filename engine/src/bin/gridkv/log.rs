//! The log of the `gridkv` binary, which a dedicated thread writes to standard error.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use gridkv::config::{Config, LogFormat};
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::{EnvFilter, reload};

/// Minimum interval between warnings about dropped log lines.
const DROPPED_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of log lines queued for writing.
const LOG_LINES_MAX: usize = 8_192;

/// The log writer thread and its filter.
pub(crate) struct Log {
    dropped: ErrorCounter,
    /// The value of `dropped` at the last warning.
    reported_count: usize,
    reported_at: Instant,
    guard: WorkerGuard,
    filter: String,
    set_filter: Box<dyn Fn(EnvFilter) -> Result<(), reload::Error>>,
}

impl Log {
    /// Installs the global log subscriber and the panic hook.
    pub(crate) fn start(config: &Config) -> Result<Self, String> {
        let filter = EnvFilter::try_new(&config.log)
            .map_err(|error| format!("log = {}: {error}", config.log))?;
        // A core never waits for a slow log reader: lines beyond this limit are dropped.
        let (writer, guard) = NonBlockingBuilder::default()
            .lossy(true)
            .buffered_lines_limit(LOG_LINES_MAX)
            .thread_name("gridkv-log")
            .finish(std::io::stderr());
        let dropped = writer.error_counter();
        let log = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(writer)
            .with_ansi(std::io::stderr().is_terminal());
        let set_filter: Box<dyn Fn(EnvFilter) -> Result<(), reload::Error>>;
        let started = match config.log_format {
            LogFormat::Human => {
                let log = log.with_filter_reloading();
                let filter = log.reload_handle();
                set_filter = Box::new(move |new| filter.reload(new));
                log.try_init()
            }
            LogFormat::Json => {
                let log = log.json().with_filter_reloading();
                let filter = log.reload_handle();
                set_filter = Box::new(move |new| filter.reload(new));
                log.try_init()
            }
        };
        started.map_err(|error| error.to_string())?;
        // Report panics through the log, so that a slow reader of stderr cannot block the thread.
        std::panic::set_hook(Box::new(|panic| {
            let backtrace = std::backtrace::Backtrace::capture();
            tracing::error!(%panic, %backtrace, "a thread has panicked");
        }));
        let filter = config.log.clone();
        Ok(Self {
            dropped,
            reported_count: 0,
            reported_at: Instant::now(),
            guard,
            filter,
            set_filter,
        })
    }

    /// Warns about newly dropped log lines, rate-limited.
    pub(crate) fn report_dropped(&mut self) {
        let count = self.dropped.dropped_lines();
        if count > self.reported_count && self.reported_at.elapsed() >= DROPPED_WARNING_INTERVAL {
            tracing::warn!(count, "log lines were dropped because the log is read too slowly");
            self.reported_count = count;
            self.reported_at = Instant::now();
        }
    }

    /// Applies `filter` if it differs from the current one.
    pub(crate) fn update_filter(&mut self, filter: String) {
        if self.filter == filter {
            return;
        }
        let changed = EnvFilter::try_new(&filter).map_err(|error| error.to_string());
        match changed.and_then(|new| (self.set_filter)(new).map_err(|error| error.to_string())) {
            Ok(()) => tracing::info!(filter, "log filter changed"),
            Err(error) => tracing::warn!(filter, error, "cannot change the log filter"),
        }
        self.filter = filter;
    }

    /// Flushes the remaining lines, waiting at most a second in case the reader is stuck.
    pub(crate) fn finish(mut self) {
        self.report_dropped();
        drop(self.guard);
    }
}
