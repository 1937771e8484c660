//! A real journal that several registries can use, so that a test can restart a registry while the old one is in scope.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use streamcast_journal::{
    Command, CommandOutcome, JOURNAL_FILE, Journal, JournalAccess, JournalError, JournalSettings, JournalView,
    open_journal,
};

static OPEN: Mutex<Vec<(PathBuf, Weak<Mutex<Journal>>)>> = Mutex::new(Vec::new());

struct SharedJournal(PathBuf, Arc<Mutex<Journal>>);

impl JournalAccess for SharedJournal {
    fn path(&self) -> &Path {
        &self.0
    }

    fn step(&mut self, command: Command) -> Result<CommandOutcome, JournalError> {
        self.1.lock().expect("not poisoned").step(command)
    }

    fn with_view(&self, query: Box<dyn FnOnce(JournalView<'_>) + Send>) -> Result<(), JournalError> {
        self.1.lock().expect("not poisoned").with_view(query)
    }
}

/// Returns the journal of `root`, opening it unless it is already open.
pub(crate) fn journal(root: &Path) -> Box<dyn JournalAccess> {
    let path = root.join(JOURNAL_FILE);
    let open =
        OPEN.lock().expect("not poisoned").iter().filter(|(known, _)| *known == path).find_map(|(_, it)| it.upgrade());
    let journal = open.unwrap_or_else(|| {
        let opened = Arc::new(Mutex::new(open_journal(root, JournalSettings::default()).expect("a journal")));
        OPEN.lock().expect("not poisoned").push((path.clone(), Arc::downgrade(&opened)));
        opened
    });
    Box::new(SharedJournal(path, journal))
}
