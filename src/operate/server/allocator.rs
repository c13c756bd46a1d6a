//! Returns freed memory to the operating system.
//!
//! glibc has up to eight arenas per core, and each stays as large as it has ever been. Every plan
//! opens SQLite connections on new threads, and so in other arenas. Left alone, a controller holds
//! many times the memory that it uses.

/// Releases the free pages of all arenas. Blocks, and locks one arena at a time.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    {
        // SAFETY: this is the signature in malloc_trim(3). Any thread may pass any value.
        #[expect(unsafe_code, reason = "neither std nor rustix wraps this function")]
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}
