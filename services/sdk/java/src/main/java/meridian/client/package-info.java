/**
 * The Java client of Meridian. Start with {@link meridian.client.Client}, or with {@link meridian.client.FakeBus} in unit tests.
 *
 * <p>Arguments and results are never {@code null} unless their documentation says so. Invalid arguments throw
 * {@link java.lang.NullPointerException} or {@link java.lang.IllegalArgumentException}, and all other failures are a
 * {@link meridian.client.MeridianException}. If a blocked thread is interrupted, the call fails with the reason {@code INTERRUPTED} and the
 * thread's interrupt flag stays set.
 */
package meridian.client;
