//! Returns freed memory to the operating system.
//!
//! glibc has up to eight arenas per core, and each stays as large as it has ever been. Every plan
//! opens SQLite connections on new threads, and so in other arenas. Left alone, a controller holds
//! many times the memory that it uses.

/// Releases the free pages of all arenas. Blocks, and locks one arena at a time.
///
/// `malloc_trim` skips the free end of a thread's arena. Only `free` shrinks that, above a
/// threshold which glibc raises to as much as 64 MiB. So this also sets that threshold.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    {
        use std::ffi::c_int;

        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;
        const MIB: c_int = 1 << 20;

        // SAFETY: these are the signatures in malloc_trim(3) and mallopt(3). Both take the
        // allocator's locks, and reject values that they do not support.
        #[expect(unsafe_code, reason = "neither std nor rustix wraps these functions")]
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> c_int;
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        mallopt(M_TRIM_THRESHOLD, 2 * MIB);
        // Setting one freezes both, and this one starts so low that buffers would each be mapped.
        mallopt(M_MMAP_THRESHOLD, MIB);
        malloc_trim(0);
    }
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use std::hint::black_box;
    use std::os::unix::fs::FileExt as _;

    #[test]
    fn memory_that_a_thread_has_freed_is_not_resident() {
        let pagemap = std::fs::File::open("/proc/self/pagemap").unwrap();
        let is_resident = |address: &&usize| {
            let mut entry = [0; 8];
            let page = **address / rustix::param::page_size();
            pagemap.read_exact_at(&mut entry, page as u64 * 8).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        // Freeing a large block raises glibc's thresholds.
        drop(black_box(vec![1_u8; 16 << 20]));
        super::trim();
        let work = || {
            let mut addresses = Vec::with_capacity(4096);
            let blocks: Vec<_> = (0..4096).map(|_| black_box(vec![1_u8; 4096])).collect();
            addresses.extend(blocks.iter().map(|block| block.as_ptr().addr()));
            addresses
        };
        let addresses = std::thread::spawn(work).join().unwrap();
        super::trim();
        let resident = addresses.iter().filter(is_resident).count();
        assert!(resident < 1024, "{resident} of 4,096 freed blocks are resident");
    }
}
