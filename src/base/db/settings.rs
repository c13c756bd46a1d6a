//! How components connect to the database.

use std::path::PathBuf;

use trued_model::settings::format::{database_url, optional, path};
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
