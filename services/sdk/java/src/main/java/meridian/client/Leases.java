package meridian.client;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import meridian.v1.GiveBack;
import meridian.v1.LeasedEvent;
import meridian.v1.SettledLease;
import meridian.v1.Settlement;

/** The events that a worker holds, and the outcomes and lease extensions that it has yet to send. Waiting threads use its monitor. */
final class Leases {
  static final int MAX_EVENTS_PER_CALL = 1000;

  /** A leased event. */
  static final class Job {
    final LeasedEvent leased;
    private final long deadlineMs;
    private long extendAtMs;
    private Thread thread;
    /** True once the lease is lost or the time limit is exceeded. The lease is then no longer extended. */
    private boolean isAborted;

    Job(LeasedEvent leased, long nowMs, long maxHandlingMs) {
      this.leased = leased;
      deadlineMs = nowMs + maxHandlingMs;
      // Extending after a third of the lease leaves time for two more attempts.
      extendAtMs = nowMs + leased.getLeaseMs() / 3;
    }
  }

  /** An outcome or an extension to send. */
  record Update(Job job, Settlement settlement) {}

  private final Set<Job> running = new HashSet<>();
  private final List<Update> unsent = new ArrayList<>();

  /** Returns a settlement that releases an event at once, without counting the attempt. */
  static Settlement.Builder untried() {
    return Settlement.newBuilder().setGiveBack(GiveBack.newBuilder().setDelayMs(0).setUntried(true));
  }

  synchronized int running() {
    return running.size();
  }

  synchronized boolean isEmpty() {
    return running.isEmpty() && unsent.isEmpty();
  }

  synchronized boolean isHandlerThread() {
    return running.stream().anyMatch(job -> job.thread == Thread.currentThread());
  }

  synchronized void add(Job job) {
    running.add(job);
  }

  synchronized void onStarted(Job job) {
    job.thread = Thread.currentThread();
  }

  synchronized void onFinished(Job job, Settlement.Builder outcome) {
    running.remove(job);
    unsent.add(new Update(job, outcome.setLease(job.leased.getLease()).build()));
    notifyAll();
  }

  /** Returns the updates for the next call, and interrupts handlers that have exceeded their time limit. */
  synchronized List<Update> due(long nowMs) {
    List<Update> due = new ArrayList<>();
    for (Job job : running) {
      if (nowMs >= job.deadlineMs) {
        abort(job, "it exceeded maxHandling");
      } else if (!job.isAborted && nowMs >= job.extendAtMs && due.size() < MAX_EVENTS_PER_CALL) {
        long leaseMs = Math.max(job.leased.getLeaseMs(), 1000);
        due.add(new Update(job, Settlement.newBuilder().setLease(job.leased.getLease()).setExtendMs(leaseMs).build()));
      }
    }
    due.addAll(unsent.subList(0, Math.min(unsent.size(), MAX_EVENTS_PER_CALL - due.size())));
    return due;
  }

  /** Applies the results of a call that was sent at {@code sentMs}. */
  synchronized void onSettled(List<Update> updates, List<SettledLease> results, long sentMs) {
    int outcomes = 0;
    for (int i = 0; i < updates.size(); i++) {
      Job job = updates.get(i).job();
      job.extendAtMs = sentMs + job.leased.getLeaseMs() / 3;
      if (!updates.get(i).settlement().hasExtendMs()) {
        outcomes++;
      } else if (results.get(i).getError().getReason().equals("LEASE_LOST") && running.contains(job)) {
        abort(job, "its lease was lost");
      }
    }
    unsent.subList(0, outcomes).clear();
    notifyAll();
  }

  synchronized void abortAll(String why) {
    running.forEach(job -> abort(job, why));
  }

  private static void abort(Job job, String why) {
    if (!job.isAborted && job.thread != null) {
      job.isAborted = true;
      job.thread.interrupt();
      Errors.LOG.log(Level.WARNING, "interrupted the handler of event " + job.leased.getEvent().getOffset() + " of lane "
          + Lane.of(job.leased.getLane()) + ", because " + why);
    }
  }
}
