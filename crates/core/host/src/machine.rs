//! Access to the wall clock, random numbers, tasks and blocking calls.
//!
//! Decision logic takes time and randomness as arguments. The tasks that drive it get them only
//! from this module, so that the simulator can derive them from its seed. A simulation applies to
//! one thread. On other threads, and without a simulation, the real system is used.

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

/// A simulated replacement for the host's clock, random numbers and disks.
pub trait Simulation: Sync {
    /// Returns the Unix time in milliseconds, or `None` to use the system clock.
    fn now_ms(&self) -> Option<u64>;
    /// Returns a random number, or `None` to use the system's generator.
    fn random(&self) -> Option<u64>;
    /// Returns the simulated disk that holds `path`, or `None` to use the real file system.
    fn disk(&self, path: &Path) -> Option<Arc<dyn Disk>>;
}

/// A simulated process, whose tasks are paused, resumed and killed together.
pub trait Process: Send + Sync {
    /// Allocates the number of a new task.
    fn next_task(&self) -> u64;
    /// Registers a spawned task; `handle` aborts it.
    fn task_started(&self, task: u64, handle: AbortHandle);
    /// Unregisters a task that has finished or was aborted.
    fn task_ended(&self, task: u64);
    /// Returns false while the process is paused. In that case `waker` is woken when it resumes.
    fn may_run(&self, waker: &Waker) -> bool;
    /// Returns the simulated disk latency of a blocking call.
    fn disk_delay(&self) -> Duration;
    /// Returns the offset of the process's wall clock from the true time.
    fn clock_error_ms(&self) -> i64;
}

thread_local! {
    static SIMULATION: Cell<Option<&'static dyn Simulation>> = const { Cell::new(None) };
    static PROCESS: RefCell<Option<Arc<dyn Process>>> = const { RefCell::new(None) };
}

/// Installs a simulation on this thread. `None` switches back to the real system.
pub fn set_simulation(simulation: Option<&'static dyn Simulation>) {
    SIMULATION.set(simulation);
    PROCESS.set(None);
}

/// Returns the simulated disk that holds `path`, if any.
pub fn disk(path: &Path) -> Option<Arc<dyn Disk>> {
    SIMULATION.get()?.disk(path)
}

/// Returns true if this thread runs a simulation.
pub(crate) fn is_simulated() -> bool {
    SIMULATION.get().is_some()
}

fn current_process() -> Option<Arc<dyn Process>> {
    PROCESS.with_borrow(Clone::clone)
}

/// Returns the Unix time in milliseconds.
pub fn now_ms() -> u64 {
    if let Some(now) = SIMULATION.get().and_then(Simulation::now_ms) {
        let skew = current_process().map_or(0, |process| process.clock_error_ms());
        return now.saturating_add_signed(skew);
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A random number generator that uses this thread's simulation, if there is one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Random;

/// Returns a [`Random`] generator.
pub fn rng() -> Random {
    Random
}

impl rand::TryRng for Random {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok((self.try_next_u64()? >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(SIMULATION.get().and_then(Simulation::random).unwrap_or_else(rand::random))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), !> {
        for chunk in out.chunks_mut(8) {
            chunk.copy_from_slice(&self.try_next_u64()?.to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

/// The consensus engine uses an older version of `rand`.
impl rand08::RngCore for Random {
    fn next_u32(&mut self) -> u32 {
        rand::Rng::next_u32(self)
    }

    fn next_u64(&mut self) -> u64 {
        rand::Rng::next_u64(self)
    }

    fn fill_bytes(&mut self, out: &mut [u8]) {
        rand::Rng::fill_bytes(self, out);
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), rand08::Error> {
        rand::Rng::fill_bytes(self, out);
        Ok(())
    }
}

/// A type-erased task future, so that there is one type per output type. tokio instantiates its
/// code for each future type and each scheduler, and simulated processes add another copy: together
/// about 5% of the agent binary.
type TaskFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns a task. It keeps running if the handle is dropped.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let work: TaskFuture<F::Output> = Box::pin(future);
    match current_process() {
        Some(process) => spawn_simulated(&process, work),
        None => tokio::spawn(work),
    }
}

/// Spawns a task that belongs to the given simulated process.
pub fn spawn_in_process<F>(process: &Arc<dyn Process>, future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    spawn_simulated(process, Box::pin(future))
}

fn spawn_simulated<T: Send + 'static>(
    process: &Arc<dyn Process>,
    work: TaskFuture<T>,
) -> JoinHandle<T> {
    let task = Task::new(process, work);
    let number = task.number;
    let handle = tokio::spawn(task);
    process.task_started(number, handle.abort_handle());
    handle
}

/// Spawns a task in `set`. It is aborted when the set is dropped.
pub fn spawn_in<F>(set: &mut JoinSet<F::Output>, future: F) -> AbortHandle
where
    F: Future<Output: Send> + Send + 'static,
{
    let work: TaskFuture<F::Output> = Box::pin(future);
    match current_process() {
        Some(process) => {
            let task = Task::new(&process, work);
            let (number, handle) = (task.number, set.spawn(task));
            process.task_started(number, handle.clone());
            handle
        }
        None => set.spawn(work),
    }
}

/// Runs blocking work off the reactor. The work runs to completion even if the caller stops
/// waiting. In a simulation it runs immediately, or after a delay if the disk is slow.
pub async fn blocking<T, F>(work: F) -> Result<T, JoinError>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    // Erase the types: tokio's task code takes several kilobytes per closure type and result type.
    let result = run_blocking(Box::new(move || Box::new(work()))).await?;
    Ok(*result.downcast().unwrap_or_else(|_| unreachable!("the work has returned this type")))
}

type AnyResult = Box<dyn Any + Send>;

async fn run_blocking(work: Box<dyn FnOnce() -> AnyResult + Send>) -> Result<AnyResult, JoinError> {
    let Some(process) = current_process() else { return tokio::task::spawn_blocking(work).await };
    let delay = process.disk_delay();
    if delay.is_zero() {
        return Ok(work());
    }
    let delayed = async move {
        tokio::time::sleep(delay).await;
        work()
    };
    spawn_in_process(&process, delayed).await
}

/// A task of a simulated process.
struct Task<T> {
    process: Arc<dyn Process>,
    number: u64,
    work: TaskFuture<T>,
}

impl<T> Task<T> {
    fn new(process: &Arc<dyn Process>, work: TaskFuture<T>) -> Self {
        Self { process: Arc::clone(process), number: process.next_task(), work }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.process.task_ended(self.number);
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
