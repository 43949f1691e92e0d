//! The past on disk, in SQLite: a row for each minute of two days, for each hour of a week, and for the single connections of each minute
//! of an hour.
//!
//! Rows wait in memory while they cannot be written. A damaged database is replaced by an empty one.

use crate::events::EventLog;
use crate::period::{HOUR, MINUTE, Millis, Samples, Span, Subjects, floor};
use crate::record::Row;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, params};
use std::collections::VecDeque;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// Name of the directory in the agent's data directory.
pub const DIRECTORY: &str = "traffic-history";
const FILE: &str = "history.db";
/// The format, as SQLite's `user_version`.
const VERSION: i64 = 1;
/// The size beyond which the oldest rows are removed.
const MAX_BYTES: i64 = 200 << 20;
/// Maximum size and number of the rows that wait.
const WAITING: (usize, usize) = (4 << 20, 180);
/// Maximum number of subjects of an hour.
const MAX_SUBJECTS: usize = 16_384;

/// Small pages keep the writes of an idle node small. Without a lock that others can share, SQLite maps no file into memory. A power failure
/// may cost the last rows, but damages none.
const SETTINGS: &str = "PRAGMA page_size = 1024; PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL; PRAGMA cache_size = -128; PRAGMA journal_size_limit = 1048576; PRAGMA temp_store = MEMORY;";

/// The tables, which have the same columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Table {
    Minutes,
    Hours,
    Singles,
}

impl Table {
    const ALL: [Self; 3] = [Self::Minutes, Self::Hours, Self::Singles];

    const fn name(self) -> &'static str {
        match self {
            Self::Minutes => "minutes",
            Self::Hours => "hours",
            Self::Singles => "singles",
        }
    }

    /// The time of a row, and how long it is kept.
    const fn times(self) -> (Millis, Millis) {
        match self {
            Self::Minutes => (MINUTE, 48 * HOUR),
            Self::Hours => (HOUR, 7 * 24 * HOUR),
            Self::Singles => (MINUTE, HOUR),
        }
    }
}

/// Why the archive does not work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
    #[error(transparent)]
    Directory(#[from] std::io::Error),
    #[error("a newer version of Skep has written it, in the format {0}")]
    Newer(i64),
}

impl Error {
    fn is_damage(&self) -> bool {
        use rusqlite::Error::{InvalidColumnType, SqliteFailure};
        match self {
            // The statements are right, so an error without a further code is that of a damaged schema.
            Self::Database(SqliteFailure(error, _)) => {
                matches!(
                    error.code,
                    ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::Unknown
                )
            }
            Self::Database(InvalidColumnType(..) | rusqlite::Error::SqlInputError { .. }) => true,
            _ => false,
        }
    }
}

type Result<T> = std::result::Result<T, Error>;

/// The database, and the rows that it does not have yet.
pub(crate) struct Archive {
    pub(crate) directory: PathBuf,
    /// Opened on first use, and again after an error.
    database: Option<Connection>,
    /// The oldest one first.
    waiting: VecDeque<(Table, Row)>,
    /// The end of the last hour that has its row.
    summed: Option<Millis>,
    pub(crate) max_bytes: i64,
}

fn open(directory: &Path) -> Result<Connection> {
    fs::DirBuilder::new()
        .mode(0o700)
        .create(directory)
        .or_else(|error| directory.is_dir().then_some(()).ok_or(error))?;
    let database = Connection::open(directory.join(FILE))?;
    // Another agent has it only while it shuts down.
    database.busy_timeout(std::time::Duration::ZERO)?;
    database.execute_batch(SETTINGS)?;
    match database.pragma_query_value(None, "user_version", |row| row.get(0))? {
        VERSION => {}
        0 => {
            let columns = "(until INTEGER PRIMARY KEY, figures BLOB NOT NULL, events BLOB NOT NULL)";
            let tables = Table::ALL.map(|table| format!("CREATE TABLE {} {columns};", table.name())).concat();
            database.execute_batch(&format!("BEGIN; {tables} PRAGMA user_version = {VERSION}; COMMIT;"))?;
        }
        newer => return Err(Error::Newer(newer)),
    }
    Ok(database)
}

/// Passes the rows that end after the first time and by the second one, the oldest one first.
fn rows(
    database: &Connection,
    table: Table,
    (after, by): (Millis, Millis),
    each: &mut dyn FnMut(&Row),
) -> Result<()> {
    let name = table.name();
    let mut statement = database.prepare(&format!(
        "SELECT until, figures, events FROM {name} WHERE until > ? AND until <= ? ORDER BY until"
    ))?;
    let mut found = statement.query([after, by])?;
    while let Some(row) = found.next()? {
        each(&Row { until: row.get(0)?, figures: row.get(1)?, events: row.get(2)? });
    }
    Ok(())
}

/// The end of the first row that ends after a time.
fn first_after(database: &Connection, table: Table, after: Millis) -> Result<Option<Millis>> {
    let statement = format!("SELECT until FROM {} WHERE until > ? ORDER BY until LIMIT 1", table.name());
    Ok(database.query_row(&statement, [after], |row| row.get(0)).optional()?)
}

fn has_row(database: &Connection, table: Table, until: Millis) -> Result<bool> {
    Ok(first_after(database, table, until - 1)? == Some(until))
}

/// Rows while they are added up.
struct Sum {
    span: Option<Span>,
    samples: Samples,
    subjects: Subjects,
    events: EventLog,
}

impl Sum {
    fn new(table: Table) -> Self {
        let (samples, subjects) = Default::default();
        Sum { span: None, samples, subjects, events: EventLog::new(table.times().0) }
    }

    fn add(&mut self, row: &Row) {
        row.events().iter().flatten().for_each(|event| self.events.add(event));
        let Some((mut span, samples)) = row.figures() else { return };
        for (subject, figures) in samples {
            self.samples.entry(self.subjects.store_encoded(&subject)).or_default().append(&figures);
        }
        if self.samples.len() > MAX_SUBJECTS {
            span.omitted += self.subjects.reduce(&mut self.samples, MAX_SUBJECTS);
            self.subjects.shrink();
        }
        self.span = Some(self.span.map_or(span, |earlier| earlier.join(span)));
    }

    fn row(mut self, until: Millis) -> Row {
        let period = self.span.map(|span| self.subjects.period(span, self.samples, MAX_SUBJECTS));
        Row::new(until, period.as_ref(), &self.events.into_events())
    }
}

/// Inserts a row, or adds it to the one with the same end, which exists after the clock was set back.
fn add(database: &Connection, table: Table, row: &Row) -> Result<()> {
    let mut both = None;
    rows(database, table, (row.until - 1, row.until), &mut |earlier| {
        let mut sum = Sum::new(table);
        [earlier, row].into_iter().for_each(|row| sum.add(row));
        both = Some(sum.row(row.until));
    })?;
    let Row { until, figures, events } = both.as_ref().unwrap_or(row);
    database.execute(
        &format!("REPLACE INTO {} VALUES (?, ?, ?)", table.name()),
        params![until, figures, events],
    )?;
    Ok(())
}

/// The end of the hour in which a row ends.
const fn hour_of(until: Millis) -> Millis {
    floor(until - 1, HOUR) + HOUR
}

/// Gives each hour that has ended by a time its row.
fn sum_hours(database: &Connection, by: Millis) -> Result<()> {
    let mut after = Millis::MIN;
    while let Some(hour) =
        first_after(database, Table::Minutes, after)?.filter(|first| *first <= by).map(hour_of)
    {
        if !has_row(database, Table::Hours, hour)? {
            let mut sum = Sum::new(Table::Hours);
            rows(database, Table::Minutes, (hour - HOUR, hour), &mut |row| sum.add(row))?;
            add(database, Table::Hours, &sum.row(hour))?;
        }
        after = hour;
    }
    Ok(())
}

/// Removes old rows by whole hours. The newest ones stay whatever their age, so that a wrong clock does not cost all of them.
fn expire(database: &Connection, hour: Millis) -> Result<()> {
    for table in Table::ALL {
        let (name, (length, kept)) = (table.name(), table.times());
        let newest = format!("SELECT until FROM {name} ORDER BY until DESC LIMIT 1 OFFSET {}", kept / length);
        if let Some(last) = database.query_row(&newest, [], |row| row.get(0)).optional()? {
            let by = floor(last, HOUR).min(hour - kept);
            database.execute(&format!("DELETE FROM {name} WHERE until <= ?"), [by])?;
        }
    }
    Ok(())
}

/// Removes the oldest hours until the database is within its limit: first their minutes, unless those are the latest ones.
fn make_room(database: &Connection, hour: Millis, max_bytes: i64) -> Result<()> {
    let used = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
    while database.query_row(used, [], |row| row.get::<_, i64>(0))? > max_bytes {
        let [minute, first_hour] =
            [Table::Minutes, Table::Hours].map(|table| first_after(database, table, Millis::MIN));
        let (table, first) = match (minute?, first_hour?) {
            (Some(first), _) if first <= hour - HOUR => (Table::Minutes, first),
            (_, Some(first)) => (Table::Hours, first),
            (Some(first), None) => (Table::Minutes, first),
            (None, None) => break,
        };
        if database.execute(&format!("DELETE FROM {} WHERE until <= ?", table.name()), [hour_of(first)])? == 0
        {
            break;
        }
    }
    Ok(())
}

impl Archive {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Archive {
            directory: data_dir.join(DIRECTORY),
            database: None,
            waiting: VecDeque::new(),
            summed: None,
            max_bytes: MAX_BYTES,
        }
    }

    /// Works with the database. After an error it is closed, and removed if it is damaged.
    fn with<T>(&mut self, work: impl FnOnce(&mut Connection, &Self) -> Result<T>) -> Result<T> {
        let result =
            self.database.take().map_or_else(|| open(&self.directory), Ok).and_then(|mut database| {
                let value = work(&mut database, self)?;
                self.database = Some(database);
                Ok(value)
            });
        if let Some(error) = result.as_ref().err().filter(|error| error.is_damage()) {
            tracing::warn!(directory = %self.directory.display(), %error, "the traffic history is damaged, and begins again");
            fs::remove_dir_all(&self.directory)?;
        }
        result
    }

    /// Lets a row wait for the next [`Archive::write`].
    pub(crate) fn push(&mut self, table: Table, row: Row) {
        self.waiting.push_back((table, row));
        while self.waiting.len() > WAITING.1
            || self.waiting.iter().map(|(_, row)| row.bytes()).sum::<usize>() > WAITING.0
        {
            self.waiting.pop_front();
        }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Writes the rows that wait, in one transaction.
    pub(crate) fn write(&mut self) -> Result<()> {
        let Some(hour) = self.waiting.back().map(|(_, row)| floor(row.until, HOUR)) else { return Ok(()) };
        let write = |database: &mut Connection, archive: &Self| {
            let transaction = database.transaction()?;
            for (table, row) in &archive.waiting {
                add(&transaction, *table, row)?;
                if *table == Table::Minutes && has_row(&transaction, Table::Hours, hour_of(row.until))? {
                    add(&transaction, Table::Hours, &Row { until: hour_of(row.until), ..row.clone() })?;
                }
            }
            if archive.summed != Some(hour) {
                sum_hours(&transaction, hour)?;
                expire(&transaction, hour)?;
            }
            make_room(&transaction, hour, archive.max_bytes)?;
            Ok(transaction.commit()?)
        };
        self.with(write).or_else(|error| if error.is_damage() { self.with(write) } else { Err(error) })?;
        (self.waiting, self.summed) = (VecDeque::new(), Some(hour));
        Ok(())
    }

    /// Passes the rows that may have a part of some time, the oldest one first. Those are the rows of hours for which `suffices` is true, or
    /// whose minutes are gone, and otherwise those of minutes.
    pub(crate) fn read(
        &mut self,
        times: &Range<Millis>,
        suffices: impl Fn(Range<Millis>) -> bool,
        each: &mut dyn FnMut(&Row),
    ) -> Result<()> {
        // A row has the events that came late, and may begin before its minute.
        let by = times.end + MINUTE;
        let read = self.with(|database, _| {
            for hour in (hour_of(times.start + 1)..=hour_of(by)).step_by(HOUR as usize) {
                let has_minutes =
                    first_after(database, Table::Minutes, hour - HOUR)?.is_some_and(|first| first <= hour);
                if has_row(database, Table::Hours, hour)? && (!has_minutes || suffices(hour - HOUR..hour)) {
                    rows(database, Table::Hours, (hour - 1, hour), each)?;
                } else {
                    rows(database, Table::Minutes, (times.start.max(hour - HOUR), by.min(hour)), each)?;
                }
            }
            Ok(())
        });
        self.read_waiting(Table::Minutes, times, each);
        read
    }

    /// The same for the single connections.
    pub(crate) fn read_singles(&mut self, times: &Range<Millis>, each: &mut dyn FnMut(&Row)) -> Result<()> {
        let read =
            self.with(|database, _| rows(database, Table::Singles, (times.start, times.end + MINUTE), each));
        self.read_waiting(Table::Singles, times, each);
        read
    }

    fn read_waiting(&self, table: Table, times: &Range<Millis>, each: &mut dyn FnMut(&Row)) {
        self.waiting
            .iter()
            .filter(|(of, row)| *of == table && row.until > times.start)
            .for_each(|(_, row)| each(row));
    }
}
