# Refuses plans that would delete a member's disk or stop several of a region's nodes, and stops `destroy` before the data.

locals {
  reports = { for name in keys(var.regions) : name => jsondecode(var.reports[name]) }

  # Each region's report is judged separately, because that of a new region is unknown at plan time.
  missing_members = { for name, report in local.reports : name => [for member in report.members : {
    label       = "${member.id} (region ${member.region})"
    is_live     = member.live
    is_replaced = anytrue([for node in local.layout : node.id > member.id && (node.id - member.id) % local.generation_step == 0])
  } if !contains(values(local.layout)[*].id, member.id)] }
  shrunk_disks = { for region, report in local.reports : region => [
    for name, size in report.disk_gb : "${name} has ${size} GiB" if try(local.layout[name].disk_gb < size, false)
  ] }
}

resource "terraform_data" "membership" {
  for_each = toset(keys(var.regions))

  lifecycle {
    precondition {
      condition     = anytrue([for name, region in local.regions : region.is_founder || local.remembered[name].planned_at != plantimestamp()])
      error_message = "`regions` keeps none of the cluster's regions, so this plan would delete all its disks. Restore their names and ids."
    }
    precondition {
      condition     = alltrue(local.missing_members[each.key][*].is_replaced)
      error_message = "This plan would delete nodes that region ${each.key} reports as members of the cluster: ${join(", ", [for member in local.missing_members[each.key] : member.label if !member.is_replaced])}. Restore them in `regions`. To remove them, first run `meridian region remove`, or `meridian node drain --wait` and `meridian node remove`, and wait a minute."
    }
    precondition {
      condition     = !anytrue([for member in local.missing_members[each.key] : member.is_live && member.is_replaced])
      error_message = "`generations` would delete the disks of nodes that region ${each.key} reports as live: ${join(", ", [for member in local.missing_members[each.key] : member.label if member.is_live && member.is_replaced])}. Stop a node and wait a minute before you replace it. If all machines of ${each.key} are gone, first apply without this change."
    }
    precondition {
      condition     = length(local.shrunk_disks[each.key]) == 0
      error_message = "The disks of region ${each.key} cannot shrink: ${join(", ", local.shrunk_disks[each.key])}. Restore disk_gb."
    }
  }
}

locals {
  node_names = { for name, node in local.layout : node.id => name }
  # The members that are down during the apply, each with whether the plan causes that. A report is stale once a region's machines are gone,
  # so a node counts as running only while its disk is attached.
  outages = { for region, report in local.reports : region => {
    for member in report.members : lookup(local.node_names, member.id, member.id) =>
    member.live ? try(var.machine_plans[local.node_names[member.id]].is_disk_attached, false) : false
    if member.region == region && (!member.live || try(var.machine_plans[local.node_names[member.id]].is_new, false))
  } }
}

resource "terraform_data" "availability" {
  for_each = toset(keys(var.regions))

  lifecycle {
    precondition {
      condition     = length(local.outages[each.key]) <= 1 || !anytrue(values(local.outages[each.key]))
      error_message = "This plan would leave several nodes of region ${each.key} down at once: ${join(", ", [for name, is_planned in local.outages[each.key] : "${name} (${is_planned ? "to be replaced" : "already down"})"])}. Repair the nodes that are down, and then replace one machine per apply. To keep a tainted machine, run `terraform untaint`. To replace several broken machines, delete them first."
    }
  }
}

locals {
  is_new = alltrue([for region in local.remembered : region.planned_at == plantimestamp()])
}

# A caller's depends_on can defer all data sources, and so the checks above, until after the deletions. An unknown count refuses such a
# plan, and the error prints its line.
resource "terraform_data" "plan_time_reads" {
  count = local.is_new ? 0 : length(substr(var.cloud.account, 0, 0)) # Apply the resources in this module's depends_on first, with -target.
}

check "backups" {
  assert {
    condition     = alltrue([for report in local.reports : report.backup_error == ""])
    error_message = join("\n", [for name, report in local.reports : "Backups of region ${name}: ${report.backup_error}" if report.backup_error != ""])
  }
}

# Terraform destroys this resource after the machines and before the data. Unlike prevent_destroy, it can follow a variable.
resource "terraform_data" "data_guard" {
  input      = var.delete_data
  depends_on = [var.data_resources, terraform_data.cluster, terraform_data.region]

  provisioner "local-exec" {
    when    = destroy
    quiet   = true
    command = self.input ? "exit 0" : "echo \"$MESSAGE\"; exit 1"
    environment = {
      MESSAGE = "The cluster's disks, buckets and secrets were kept, and `terraform apply` brings it back. To delete them, set delete_data = true, apply, and destroy again."
    }
  }
}
