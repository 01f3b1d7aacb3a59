//! Decides when the result of an attempt is delivered, and what the execution's owner does with a task.

/// The state of an attempt's files after its processes have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileState {
    Stored,
    /// The cluster could not store them yet.
    Pending,
    /// The attempt has no lease any more.
    Fenced,
    /// Some files exceed the quota, or cannot be read.
    Rejected,
}

/// The next step for the result of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The result may be recorded.
    Record,
    /// The result waits for another try to store the files.
    Wait,
    /// The result may be recorded only if the task is still open. Revoking a lease closes its task, so an open task
    /// without a lease has already stored its files.
    RecordIfOpen,
    /// A failure is recorded in place of a success.
    RecordFailure,
}

/// Decides on a result. A cancellation is not an input: it stops an attempt's processes, never the wait for its files.
pub fn delivery(files: FileState) -> Delivery {
    match files {
        FileState::Stored => Delivery::Record,
        FileState::Pending => Delivery::Wait,
        FileState::Fenced => Delivery::RecordIfOpen,
        FileState::Rejected => Delivery::RecordFailure,
    }
}

/// The state of an operation's task in the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskState {
    Open,
    /// The attempt was stopped before it had a result.
    Interrupted,
    Finished,
}

/// The next step of the manager that owns a task's execution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerStep {
    Wait,
    /// Withdraws the task with its lease, and starts another attempt.
    Repeat,
    RecordResult,
}

/// Decides on a task whose lease may have expired.
pub fn owner_step(task: TaskState, has_expired: bool) -> OwnerStep {
    match task {
        TaskState::Finished => OwnerStep::RecordResult,
        TaskState::Open if !has_expired => OwnerStep::Wait,
        TaskState::Open | TaskState::Interrupted => OwnerStep::Repeat,
    }
}
