package meridian.client;

import java.util.List;
import meridian.v1.subset.SetSurvivalRequest;

/** The failure that a tenant's acknowledged writes survive, for {@link Client#setSurvival}. It is immutable. */
public final class Survival {
  private final SetSurvivalRequest.Settings settings;
  private final String home;

  private Survival(SetSurvivalRequest.Settings.Builder settings, String home) {
    this.settings = settings.build();
    this.home = home;
  }

  /** Acknowledged writes survive the loss of any one region, and the tenant fails over automatically. */
  public static Survival region() {
    return new Survival(SetSurvivalRequest.Settings.newBuilder().setGoal(SetSurvivalRequest.Settings.Goal.GOAL_REGION), "");
  }

  /** Each stream's own settings apply. */
  public static Survival none() {
    return new Survival(SetSurvivalRequest.Settings.newBuilder(), "");
  }

  /** Returns a copy with the regions that become the tenant's home first, in order. */
  public Survival withPreferredRegions(String... regions) {
    return new Survival(settings.toBuilder().clearPreferredRegions().addAllPreferredRegions(List.of(regions)), home);
  }

  /** Returns a copy that does not cover these existing streams. */
  public Survival withExcludedStreams(String... streams) {
    return new Survival(settings.toBuilder().clearExcludedStreams().addAllExcludedStreams(List.of(streams)), home);
  }

  /** Returns a copy that also moves the tenant's home to this region. */
  public Survival withHome(String region) {
    return new Survival(settings.toBuilder(), region);
  }

  SetSurvivalRequest toRequest(String tenant) {
    return SetSurvivalRequest.newBuilder().setTenant(tenant).setSurvival(settings).setHome(home).build();
  }
}
