//! Decides when freed memory returns to the operating system.
//!
//! glibc has up to eight arenas per core, and each stays as large as it has ever been. Every plan
//! opens SQLite connections on new threads, and so in other arenas. Left alone, a controller holds
//! many times the memory that it uses.

#[cfg(target_env = "gnu")]
mod glibc {
    use std::ffi::c_int;

    pub(super) const M_TRIM_THRESHOLD: c_int = -1;
    pub(super) const M_MMAP_THRESHOLD: c_int = -3;

    // SAFETY: these are the signatures in malloc_trim(3) and mallopt(3). Both take the allocator's
    // locks, and reject values that they do not support.
    #[expect(unsafe_code, reason = "neither std nor rustix wraps these functions")]
    unsafe extern "C" {
        pub(super) safe fn malloc_trim(pad: usize) -> c_int;
        pub(super) safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    }
}

/// Lets each arena keep 2 MiB at its free end.
///
/// glibc's own limit is twice the largest block that was freed. A download holds several blocks, so
/// each would get new pages. After one large block, the limit can be as high as 64 MiB.
pub fn configure() {
    #[cfg(target_env = "gnu")]
    {
        glibc::mallopt(glibc::M_TRIM_THRESHOLD, 2 << 20);
        // Setting one freezes both, and this one starts so low that buffers would each be mapped.
        glibc::mallopt(glibc::M_MMAP_THRESHOLD, 1 << 20);
    }
}

/// Releases the free pages of all arenas, except at the end of a thread's arena. Blocks, and locks
/// one arena at a time.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    glibc::malloc_trim(0);
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use std::hint::black_box;
    use std::os::unix::fs::FileExt as _;

    #[test]
    fn the_blocks_of_a_download_reuse_their_pages() {
        let page_faults = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit_once(") ").unwrap().1.split(' ').nth(7).unwrap().parse::<u64>().unwrap()
        };
        super::configure();
        let before = page_faults();
        for _ in 0..100 {
            black_box([(); 4].map(|()| vec![1_u8; 256 << 10]));
        }
        let faults = page_faults() - before;
        assert!(faults < 2_000, "{faults} page faults for 25,600 pages");
    }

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
        super::configure();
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
