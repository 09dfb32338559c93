//! What the cores take from the machine: wall clock, chance, tasks, blocking calls.
//!
//! Decisions get time and chance as values. The tasks around them ask here and nowhere else, so that
//! a simulator can answer from its seed. It does so for one thread; everywhere else, and without one,
//! the answers are the system's own.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

use crate::disk::Disk;

/// What answers instead of the machine.
pub trait Simulation: Sync {
    /// Unix time in milliseconds; `None`: the system's.
    fn now_ms(&self) -> Option<u64>;
    /// A random number; `None`: the system's.
    fn random(&self) -> Option<u64>;
    /// The disk on which this path is; `None`: the system's.
    fn disk(&self, path: &Path) -> Option<Arc<dyn Disk>>;
}

/// A simulated process: its tasks run, stand still or end together.
pub trait Process: Send + Sync {
    /// The number of a new task.
    fn next_task(&self) -> u64;
    /// A task has been started; `handle` ends it.
    fn started(&self, task: u64, handle: AbortHandle);
    /// A task has ended.
    fn ended(&self, task: u64);
    /// False: its tasks stand still. `waker` is then woken when they go on.
    fn may_run(&self, waker: &Waker) -> bool;
    /// How long its disk takes for a blocking call.
    fn disk_delay(&self) -> Duration;
    /// How wrong its wall clock is.
    fn clock_error_ms(&self) -> i64;
}

thread_local! {
    static SIMULATION: Cell<Option<&'static dyn Simulation>> = const { Cell::new(None) };
    static PROCESS: RefCell<Option<Arc<dyn Process>>> = const { RefCell::new(None) };
}

/// From now on this thread gets its answers there, or from the machine again.
pub fn simulate(simulation: Option<&'static dyn Simulation>) {
    SIMULATION.set(simulation);
    PROCESS.set(None);
}

/// The simulated disk of a path.
pub fn disk(path: &Path) -> Option<Arc<dyn Disk>> {
    SIMULATION.get()?.disk(path)
}

fn process() -> Option<Arc<dyn Process>> {
    PROCESS.with_borrow(Clone::clone)
}

/// Unix time in milliseconds.
pub fn now_ms() -> u64 {
    if let Some(now) = SIMULATION.get().and_then(Simulation::now_ms) {
        let wrong = process().map_or(0, |process| process.clock_error_ms());
        return now.saturating_add_signed(wrong);
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Random numbers of this thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct Random;

/// See [`Random`].
pub fn rng() -> Random {
    Random
}

impl rand::RngCore for Random {
    fn next_u32(&mut self) -> u32 {
        (self.next_u64() >> 32) as u32
    }

    fn next_u64(&mut self) -> u64 {
        SIMULATION.get().and_then(Simulation::random).unwrap_or_else(rand::random)
    }

    fn fill_bytes(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }
}

/// The same for the consensus engine, which knows an older generation of the trait.
impl rand08::RngCore for Random {
    fn next_u32(&mut self) -> u32 {
        rand::RngCore::next_u32(self)
    }

    fn next_u64(&mut self) -> u64 {
        rand::RngCore::next_u64(self)
    }

    fn fill_bytes(&mut self, out: &mut [u8]) {
        rand::RngCore::fill_bytes(self, out);
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), rand08::Error> {
        rand::RngCore::fill_bytes(self, out);
        Ok(())
    }
}

/// What a task does, behind one type for each kind of result. Tokio compiles the code of each type
/// of future into each of its schedulers, and a simulated process takes another copy: they would be
/// a twentieth of the agent.
type Work<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A task of this agent that goes on if nobody waits for it.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let work: Work<F::Output> = Box::pin(future);
    match process() {
        Some(process) => start(&process, work),
        None => tokio::spawn(work),
    }
}

/// A task of a simulated process.
pub fn spawn_by<F>(process: &Arc<dyn Process>, future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    start(process, Box::pin(future))
}

fn start<T: Send + 'static>(process: &Arc<dyn Process>, work: Work<T>) -> JoinHandle<T> {
    let task = Task::new(process, work);
    let number = task.number;
    let handle = tokio::spawn(task);
    process.started(number, handle.abort_handle());
    handle
}

/// A task of this agent that ends with its set.
pub fn spawn_in<F>(set: &mut JoinSet<F::Output>, future: F) -> AbortHandle
where
    F: Future<Output: Send> + Send + 'static,
{
    let work: Work<F::Output> = Box::pin(future);
    match process() {
        Some(process) => {
            let task = Task::new(&process, work);
            let (number, handle) = (task.number, set.spawn(task));
            process.started(number, handle.clone());
            handle
        }
        None => set.spawn(work),
    }
}

/// Work that may block, off the reactor. It is done to its end even if nobody waits for it any
/// longer. In a simulation it is done at once, or, on a slow disk, after a while.
pub async fn blocking<T, F>(work: F) -> Result<T, JoinError>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    // tokio's code for a task takes some kilobytes for each type of work and of result.
    let result = run_blocking(Box::new(move || Box::new(work()))).await?;
    Ok(*result.downcast().unwrap_or_else(|_| unreachable!("the work has returned this type")))
}

type AnyResult = Box<dyn Any + Send>;

async fn run_blocking(work: Box<dyn FnOnce() -> AnyResult + Send>) -> Result<AnyResult, JoinError> {
    let Some(process) = process() else { return tokio::task::spawn_blocking(work).await };
    let delay = process.disk_delay();
    if delay.is_zero() {
        return Ok(work());
    }
    let late = async move {
        tokio::time::sleep(delay).await;
        work()
    };
    spawn_by(&process, late).await
}

/// A task of a simulated process.
struct Task<T> {
    process: Arc<dyn Process>,
    number: u64,
    work: Work<T>,
}

impl<T> Task<T> {
    fn new(process: &Arc<dyn Process>, work: Work<T>) -> Self {
        Self { process: Arc::clone(process), number: process.next_task(), work }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.process.ended(self.number);
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if !self.process.may_run(cx.waker()) {
            return Poll::Pending;
        }
        let before = PROCESS.replace(Some(Arc::clone(&self.process)));
        let out = self.work.as_mut().poll(cx);
        PROCESS.set(before);
        out
    }
}
