//! How components connect to the database, and when they consider it slow.

use std::path::PathBuf;
use std::time::Duration;

use trued_model::settings::format::{database_url, duration, optional, path, positive_duration};
use trued_model::settings_section;

settings_section! {
    /// The `[database]` section.
    pub struct DatabaseSettings {
        /// The fleet's database: `sqlite:PATH` or `postgres://USER:PASSWORD@HOST/NAME`. If empty,
        /// `trued up` uses a file in its data directory. With several servers, as in
        /// `postgres://USER@ONE:5432,TWO:5432/NAME`, the writable one is used. For TLS, append
        /// `?sslmode=verify-full&sslrootcert=FILE`.
        #[format(database_url())]
        url: String = String::new(),

        /// File with the password for `database.url`, read at startup and after an authentication
        /// failure. If unset or the file is empty, the password in the URL is used.
        #[format(optional(path()))]
        password_file: Option<PathBuf> = None,

        /// URL of the same PostgreSQL database with a read-only role, for goal queries. If empty,
        /// goals use the role that `trued migrate` creates, whose password is stored in the
        /// database.
        #[format(database_url())]
        goals_url: String = String::new(),
    }
}

settings_section! {
    /// The `[backpressure]` section.
    #[derive(Copy)]
    pub struct BackpressureSettings {
        /// If a database write takes longer than this, including its wait for a connection, repairs
        /// and evaluations slow down. If writes still take twice this time, routers also limit
        /// pushes.
        #[format(positive_duration())]
        max_latency: Duration = Duration::from_millis(250),

        /// How long a standby may take to flush a commit before repairs slow down. 0s disables the
        /// check.
        #[format(duration())]
        max_replication_lag: Duration = Duration::from_secs(30),
    }
}
