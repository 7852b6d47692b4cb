# Plans edits against one applied cluster. `true` stands in for the rollout program.

variables {
  name    = "prod"
  package = { url = "https://packages.invalid/meridian.deb", sha256 = sha256("") }
  regions = {
    us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
    eu = { id = 2, location = "west", cidr = "10.2.0.0/20" }
  }
  backups         = { every_hours = 6, keep_days = 14 }
  rollout         = { python = "true", environment = {}, timeout_minutes = 1, restart_token = "" }
  delete_data     = true
  cloud           = { adapter = "aws", packages = [], account = "1" }
  data_resources  = []
  prerequisites   = []
  machine_plans   = {}
  available_zones = { us = ["a", "b", "c", "d"], eu = ["a", "b", "c"], uk = ["a", "b", "c"], small = ["a", "b"] }
  stores = { for name in ["us", "eu", "uk", "small"] :
    name => { control_bucket = name, tiering_url = "s3://tiering/${name}", secrets = { ca = "ca", owner = "owner" } }
  }
  machines = { for pair in setproduct(["us", "eu", "uk", "small"], ["1", "2", "3", "4", "1-g1", "2-g1"]) :
    join("-", pair) => { id = "machine", device = "/dev/data" }
  }
  reports = { for name in ["us", "eu", "uk", "small"] : name => jsonencode({
    members      = [for id in [101, 102, 103, 201, 202, 203] : { id = id, region = id < 200 ? "us" : "eu", live = id != 202 }]
    disk_gb      = { eu-1 = 200 }
    backup_error = ""
  }) }
}

run "create" {
  assert {
    condition     = output.nodes["eu-3"].id == 203 && output.nodes["eu-3"].zone == "c" && output.endpoint == "https://us.prod.meridian.internal:7401"
    error_message = "Unexpected layout."
  }
}

run "sign_on_with_login_parameters" {
  command = plan
  variables {
    settings = { auth = { oidc = [{ issuer = "https://login.invalid", audience = "bus", login_parameters = { audience = "bus" } }] } }
  }
  assert {
    condition     = strcontains(local.installations["us-1"].configuration, "\nlogin_parameters = { \"audience\" = \"bus\" }\n")
    error_message = "login_parameters is not a TOML table."
  }
}

run "replacing_two_running_machines" {
  command = plan
  variables {
    machine_plans = { for name in ["us-1", "us-2"] : name => { is_new = true, is_disk_attached = true } }
  }
  expect_failures = [terraform_data.availability]
}

run "replacing_a_machine_while_another_is_down" {
  command = plan
  variables {
    machine_plans = { for name in ["eu-1"] : name => { is_new = true, is_disk_attached = true } }
  }
  expect_failures = [terraform_data.availability]
}

run "one_running_or_down_machine_per_region_can_be_replaced" {
  command = plan
  variables {
    machine_plans = { for name in ["us-1", "eu-2"] : name => { is_new = true, is_disk_attached = true } }
  }
}

run "terminated_machines_can_return_together" {
  command = plan
  variables {
    machine_plans = { for name in ["eu-1", "eu-2", "eu-3"] : name => { is_new = true, is_disk_attached = false } }
  }
}

run "overlapping_ranges" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
      eu = { id = 2, location = "west", cidr = "10.2.0.0/20" }
      uk = { id = 3, location = "north", cidr = "10.1.8.0/24" }
    }
  }
  expect_failures = [terraform_data.cluster]
}

run "two_zones" {
  command = plan
  variables {
    regions = {
      us    = { id = 1, location = "east", cidr = "10.1.0.0/20" }
      eu    = { id = 2, location = "west", cidr = "10.2.0.0/20" }
      small = { id = 4, location = "north", cidr = "10.4.0.0/20" }
    }
  }
  expect_failures = [terraform_data.region]
}

run "renamed_region" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
      uk = { id = 2, location = "west", cidr = "10.2.0.0/20" }
    }
  }
  expect_failures = [terraform_data.region]
}

run "moved_region" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
      eu = { id = 2, location = "north", cidr = "10.2.0.0/20" }
    }
  }
  expect_failures = [terraform_data.region]
}

run "changed_zones" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20", zones = ["a", "b", "d"] }
      eu = { id = 2, location = "west", cidr = "10.2.0.0/20" }
    }
  }
  expect_failures = [terraform_data.region]
}

run "renamed_cluster" {
  command = plan
  variables {
    name = "test"
  }
  expect_failures = [terraform_data.cluster]
}

run "dropped_region" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
    }
  }
  expect_failures = [terraform_data.membership]
}

run "replaced_live_node" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
      eu = { id = 2, location = "west", cidr = "10.2.0.0/20", generations = { 1 = 1 } }
    }
  }
  expect_failures = [terraform_data.membership]
}

run "shrunk_disk" {
  command = plan
  variables {
    regions = {
      us = { id = 1, location = "east", cidr = "10.1.0.0/20" }
      eu = { id = 2, location = "west", cidr = "10.2.0.0/20", disk_gb = 100 }
    }
  }
  expect_failures = [terraform_data.membership]
}

run "wrong_checksum" {
  command = plan
  variables {
    package = { file = "main.tf", sha256 = sha256("") }
  }
  expect_failures = [var.package]
}

run "grow" {
  command = plan
  variables {
    regions = {
      us    = { id = 1, location = "east", cidr = "10.1.0.0/20", nodes = 4, disk_gb = 300 }
      eu    = { id = 2, location = "west", cidr = "10.2.0.0/20", generations = { 2 = 1 } }
      uk    = { id = 3, location = "north", cidr = "10.3.0.0/20" }
      small = { id = 4, location = "north", cidr = "10.4.0.0/20", witness = true }
    }
  }
  assert {
    condition     = output.nodes["eu-2-g1"].id == 2202 && length(output.nodes) == 11 && output.endpoint == "https://us.prod.meridian.internal:7401"
    error_message = "Unexpected layout."
  }
  assert {
    condition     = !can(regex("us-4|g1|uk|small", local.installations["us-1"].configuration))
    error_message = "New nodes changed an existing node's configuration, which would restart it."
  }
}
