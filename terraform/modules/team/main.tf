# Creates a team's resources from one map: a tenant with its streams, service accounts, grants and API keys.

locals {
  keys_in_files = var.key_command == null && !var.keys_in_state

  callers = { publisher = "publishers", consumer = "readers" }

  # One entry for each role that a principal has on a stream, or on only one of its groups.
  rights = merge(
    merge([
      for role, list in local.callers : merge([
        for stream, settings in local.streams : {
          for caller in settings[list] : "${caller} ${role} ${stream}" => {
            caller = caller, role = role, on = stream
          }
        }
      ]...)
    ]...),
    merge([
      for stream, settings in local.streams : merge([
        for group, members in settings.groups : {
          for caller in members : "${caller} consumer ${stream}@${group}" => {
            caller = caller, role = "consumer", on = "${stream}@${group}"
          }
        }
      ]...)
    ]...),
  )
  # A queue's workers may read its dead letters. The cluster creates that stream when the first dead letter occurs.
  dead_letter_rights = {
    for right in distinct(flatten([
      for stream, settings in local.streams : [
        for group, members in settings.groups : [
          for caller in members : { caller = caller, on = "${stream}.${replace(group, ".", "_")}.dead" }
        ]
      ]
    ])) : "${right.caller} consumer ${right.on}" => right if !contains(keys(local.streams), right.on) && length(right.on) <= 249
  }
  named = toset([for right in local.rights : right.caller])

  strangers = [
    for caller in local.named : jsonencode(caller)
    if !contains(keys(local.services), caller) && !can(regex("^(service|user|group):.+$", caller))
  ]
  idle = [for name, service in local.services : name if !contains(local.named, name)]
}

resource "meridian_tenant" "team" {
  name    = var.name
  regions = try(var.team.regions, null)

  survive           = try(var.team.survive, null)
  home_region       = try(var.team.home_region, null)
  preferred_regions = try(var.team.preferred_regions, null)

  # Dead-letter streams are destroyed only after all of the team's own streams, each of which has deletion protection.
  destroy_dead_letters = true

  lifecycle {
    precondition {
      condition     = length(local.empty) == 0
      error_message = "These entries are null: ${join(", ", local.empty)}. For an entry without settings, use NAME = {}."
    }
    precondition {
      condition     = length(local.unknown) == 0
      error_message = "Unknown settings: ${join(", ", local.unknown)}. A stream accepts ${join(", ", local.settings.streams)}. A service accepts ${join(", ", local.settings.services)}."
    }
    precondition {
      condition     = length(local.no_lists) == 0
      error_message = "These settings must be lists of names, such as [\"billing\"]: ${join(", ", local.no_lists)}."
    }
    precondition {
      condition     = length(local.no_groups) == 0
      error_message = "`groups` must map each group to a list of names, such as { mails = [\"billing\"] }. It is invalid in these streams: ${join(", ", local.no_groups)}."
    }
    precondition {
      condition     = length(local.strangers) == 0
      error_message = "Unknown services: ${join(", ", local.strangers)}. Add them to `services`, correct the name, or use service:NAME, user:NAME@example.com or group:NAME for a principal outside the team."
    }
    precondition {
      condition     = length(local.idle) == 0
      error_message = "These services neither publish nor read: ${join(", ", local.idle)}. Add them to a stream's `publishers`, `readers` or `groups`, or remove them."
    }
  }
}

resource "meridian_quota" "team" {
  count = can(keys(var.team.quota)) ? 1 : 0

  tenant                   = meridian_tenant.team.name
  ingress_bytes_per_second = try(var.team.quota.ingress_bytes_per_second, null)
  egress_bytes_per_second  = try(var.team.quota.egress_bytes_per_second, null)
  requests_per_second      = try(var.team.quota.requests_per_second, null)
  connections              = try(var.team.quota.connections, null)
  streams                  = try(var.team.quota.streams, null)
  partitions               = try(var.team.quota.partitions, null)
  stored_bytes             = try(var.team.quota.stored_bytes, null)
  mirrored_bytes           = try(var.team.quota.mirrored_bytes, null)
}

resource "meridian_stream" "team" {
  for_each = local.streams
  # Apply a raised quota before the streams that need it.
  depends_on = [meridian_quota.team]

  tenant              = meridian_tenant.team.name
  name                = each.key
  partitions          = each.value.partitions
  labels              = each.value.labels
  deletion_protection = each.value.deletion_protection
  retention_ms        = each.value.retention_ms
  retention_bytes     = each.value.retention_bytes
  region_retention    = each.value.region_retention
  min_regions         = each.value.min_regions
  regions             = each.value.regions
  priority            = each.value.priority
}

resource "meridian_service_account" "team" {
  for_each = local.services

  # Service account names are cluster-wide, and two teams may both want a `billing`.
  name        = "${var.name}-${each.key}"
  description = each.value.description
  home_tenant = meridian_tenant.team.name
}

resource "meridian_grant" "team" {
  for_each = local.rights

  principal = contains(keys(local.services), each.value.caller) ? meridian_service_account.team[each.value.caller].principal : each.value.caller
  role      = each.value.role
  resource  = "${meridian_tenant.team.name}/${each.value.on}"
}

resource "meridian_grant" "dead_letters" {
  for_each = local.dead_letter_rights

  principal = contains(keys(local.services), each.value.caller) ? meridian_service_account.team[each.value.caller].principal : each.value.caller
  role      = "consumer"
  resource  = "${meridian_tenant.team.name}/${each.value.on}"
}

resource "meridian_api_key" "team" {
  for_each = { for name, service in local.services : name => service if service.api_key }

  principal      = meridian_service_account.team[each.key].principal
  file           = local.keys_in_files ? "${var.key_folder}/${var.name}-${each.key}.key" : null
  command        = var.key_command == null ? null : [for argument in var.key_command : replace(argument, "{account}", "${var.name}-${each.key}")]
  store_in_state = var.keys_in_state ? true : null
  expires_in     = each.value.expires_in
  renew_before   = each.value.renew_before
}

data "meridian_regions" "all" {
  lifecycle {
    postcondition {
      condition     = var.region == null || contains(self.names, coalesce(var.region, "-"))
      error_message = "The cluster has no region ${coalesce(var.region, "-")}. Its regions are ${join(", ", self.names)}."
    }
  }
}

locals {
  tenant_regions = [for region in data.meridian_regions.all.names : region if try(length(var.team.regions) == 0 || contains(var.team.regions, region), true)]
  # Clients use the first region that they can reach.
  client_regions = (try(var.team.survive, null) == "region"
    ? distinct(compact(concat([var.region], local.tenant_regions)))
    : [coalesce(var.region, data.meridian_regions.all.names[0])]
  )
}
