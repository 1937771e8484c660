//! A thread that sleeps on a ring's futex for a task, because Tokio cannot wait for one.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use streamcast_ring::SharedMapping;

const STACK_BYTES: usize = 256 << 10;

#[derive(Default)]
struct State {
    /// The task to wake, and the position from which it waits for bytes.
    waiter: Option<(Waker, u64)>,
    /// Whether the thread waits for a task instead of the ring. A busy reader thus costs the broker no wakeups.
    is_parked: bool,
    is_dropped: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    unparked: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        if std::mem::take(&mut state.is_parked) {
            drop(state);
            self.unparked.notify_one();
        }
    }

    fn run(&self, memory: &SharedMapping) {
        loop {
            let mut state = self.lock();
            while state.waiter.is_none() && !state.is_dropped {
                state.is_parked = true;
                state = self.unparked.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
            if state.is_dropped {
                return;
            }
            let head = memory.head();
            let due = state.waiter.take_if(|(_, position)| head > *position);
            drop(state);
            due.into_iter().for_each(|(waker, _)| waker.wake());
            // The task usually waits again before the next rows arrive, and then need not wake this thread.
            memory.wait(head);
        }
    }
}

/// Handle of the thread, which ends soon after the handle is dropped.
pub(super) struct Sleeper(Arc<Shared>);

impl Sleeper {
    pub(super) fn start(memory: SharedMapping) -> io::Result<Self> {
        let (shared, builder) = (Arc::<Shared>::default(), std::thread::Builder::new());
        let handle = Self(Arc::clone(&shared));
        builder.name("streamcast-ring".to_owned()).stack_size(STACK_BYTES).spawn(move || shared.run(&memory))?;
        Ok(handle)
    }

    /// Has `waker` woken when the ring gets bytes after `position`. The caller must then check the ring again.
    pub(super) fn register(&self, waker: &Waker, position: u64) {
        self.0.update(|state| state.waiter = Some((waker.clone(), position)));
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        self.0.update(|state| state.is_dropped = true);
    }
}
