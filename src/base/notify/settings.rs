//! How components connect to Redis.

use std::path::PathBuf;

use trued_model::settings::format::{boolean, optional, path, redis_url};
use trued_model::settings_section;

settings_section! {
    /// The `[redis]` section.
    pub struct RedisSettings {
        /// Redis 6.2 or later, or Valkey, for notifications between processes: `redis://HOST:PORT`,
        /// or `rediss://` for TLS. If empty, separate workers find attempts and controllers find
        /// out-of-sync replicas by polling the database, a few seconds later.
        #[format(redis_url())]
        url: String = String::new(),

        /// File with the Redis password, read on each connection. If unset or the file is empty,
        /// the password in the URL is used.
        #[format(optional(path()))]
        password_file: Option<PathBuf> = None,

        /// Whether routers cache SSH keys and the routes of hot repositories, in memory and in
        /// Redis. Requires `redis.url`. Reads still see every acknowledged push, and routers may
        /// differ in this setting. A push that leaves a replica behind takes up to 3.5 s longer.
        #[format(boolean())]
        routing_map: bool = false,
    }
}
