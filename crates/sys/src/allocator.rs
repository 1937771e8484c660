//! A global allocator that attributes large allocations to a [`BudgetReservation`], for libraries that do not account
//! for their memory.
//!
//! A large allocation ends with a pointer to its reservation, so it is released correctly on any thread. Small
//! allocations go straight to the system allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr;
use std::sync::Arc;

use crate::memory_budget::BudgetReservation;

/// Smaller allocations are not counted.
const MIN_COUNTED_BYTES: usize = 2048;

/// Null, or a strong reference from [`Arc::into_raw`].
type AllocationOwner = *const BudgetReservation;

thread_local! {
    /// Null, or the reservation that the innermost [`charge_allocations`] borrows.
    static CURRENT: Cell<*const Arc<BudgetReservation>> = const { Cell::new(ptr::null()) };
}

/// Runs `work`, and counts its large allocations on this thread in `reservation` until they are freed. Counts nothing
/// unless [`AccountingAllocator`] is the global allocator.
pub fn charge_allocations<R>(reservation: &Arc<BudgetReservation>, work: impl FnOnce() -> R) -> R {
    struct RestoreOnDrop(*const Arc<BudgetReservation>);
    impl Drop for RestoreOnDrop {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }
    let _restore = RestoreOnDrop(CURRENT.replace(reservation));
    work()
}

/// The system allocator, with the accounting that limits the memory of SQL queries. As the `#[global_allocator]` of a
/// program that embeds the broker, it also counts what a query's operators allocate outside their memory pool.
#[derive(Debug, Clone, Copy, Default)]
pub struct AccountingAllocator;

/// Returns the layout with room for the owner, or `None` if that is too large.
fn with_trailer(layout: Layout) -> Option<Layout> {
    Layout::from_size_align(layout.size() + size_of::<AllocationOwner>(), layout.align()).ok()
}

/// Charges a new block to the current reservation, if any, and records that in its trailer.
///
/// # Safety
/// `block` must be null, or have room for a trailer after `bytes`.
unsafe fn attach_owner(block: *mut u8, bytes: usize) -> *mut u8 {
    if !block.is_null() {
        // SAFETY: `charge_allocations` borrows the reservation for as long as the pointer is set.
        let owner = unsafe { CURRENT.get().as_ref() }.map_or(ptr::null(), |reservation| {
            reservation.grow(bytes);
            Arc::into_raw(Arc::clone(reservation))
        });
        // SAFETY: the caller guarantees the room.
        unsafe { block.add(bytes).cast::<AllocationOwner>().write_unaligned(owner) };
    }
    block
}

/// # Safety
/// `owner` must come from the trailer of a block of `bytes`, and be released only once.
unsafe fn release_owner(owner: AllocationOwner, bytes: usize) {
    if !owner.is_null() {
        // SAFETY: the trailer held a strong reference.
        unsafe { Arc::from_raw(owner) }.shrink(bytes);
    }
}

// SAFETY: every block comes from `System`, with a layout that depends only on the requested one.
unsafe impl GlobalAlloc for AccountingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the size is not zero, and a counted block has room for its trailer.
        unsafe {
            if layout.size() < MIN_COUNTED_BYTES {
                return System.alloc(layout);
            }
            with_trailer(layout).map_or(ptr::null_mut(), |outer| attach_owner(System.alloc(outer), layout.size()))
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe {
            if layout.size() < MIN_COUNTED_BYTES {
                return System.alloc_zeroed(layout);
            }
            let allocate = |outer| attach_owner(System.alloc_zeroed(outer), layout.size());
            with_trailer(layout).map_or(ptr::null_mut(), allocate)
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block was allocated with this layout, so it has a trailer if it is large.
        unsafe {
            if layout.size() < MIN_COUNTED_BYTES {
                return System.dealloc(block, layout);
            }
            let owner = block.add(layout.size()).cast::<AllocationOwner>().read_unaligned();
            System.dealloc(block, with_trailer(layout).unwrap_unchecked());
            release_owner(owner, layout.size());
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        let (was_counted, is_counted) = (layout.size() >= MIN_COUNTED_BYTES, new_bytes >= MIN_COUNTED_BYTES);
        // SAFETY: the caller guarantees that the new layout is valid. The old trailer is read before the block moves,
        // and released only if the old block is gone.
        unsafe {
            if !was_counted && !is_counted {
                return System.realloc(block, layout, new_bytes);
            }
            let new = Layout::from_size_align_unchecked(new_bytes, layout.align());
            let Some(new) = (if is_counted { with_trailer(new) } else { Some(new) }) else { return ptr::null_mut() };
            let (old, owner) = match was_counted {
                true => {
                    let owner = block.add(layout.size()).cast::<AllocationOwner>().read_unaligned();
                    (with_trailer(layout).unwrap_unchecked(), owner)
                }
                false => (layout, ptr::null()),
            };
            let moved = System.realloc(block, old, new.size());
            if !moved.is_null() {
                release_owner(owner, layout.size());
            }
            if is_counted { attach_owner(moved, new_bytes) } else { moved }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_budget::{MemoryConsumer, SharedMemoryBudget};

    #[global_allocator]
    static ALLOCATOR: AccountingAllocator = AccountingAllocator;

    #[test]
    fn large_allocations_count_until_any_thread_frees_them() {
        let reservation = Arc::new(Arc::new(SharedMemoryBudget::default()).reservation(MemoryConsumer::Queries));
        let uncharged = vec![1_u8; 10_000];
        let (zeroed, mut resized) = charge_allocations(&reservation, || {
            drop(uncharged);
            (vec![0_u8; 5_001], vec![7_u8; 100])
        });
        assert_eq!(reservation.bytes(), 5_001);
        for (capacity, counted) in [(3_000, 3_000), (1 << 20, 1 << 20), (4_000, 4_000), (100, 0)] {
            charge_allocations(&reservation, || {
                resized.reserve_exact(capacity - 100);
                resized.shrink_to(capacity);
            });
            assert_eq!((reservation.bytes(), &resized[..]), (5_001 + counted, &[7; 100][..]));
        }
        std::thread::spawn(move || drop(zeroed)).join().unwrap();
        assert_eq!((reservation.bytes(), Arc::strong_count(&reservation)), (0, 1));
    }
}
