# Tests the resources that the module derives from its map, without a cluster.
mock_provider "meridian" {
  mock_resource "meridian_service_account" {
    defaults = { principal = "service:mocked" }
  }
  mock_data "meridian_regions" {
    defaults = {
      names     = ["us", "eu"]
      endpoints = { us = ["https://us-1:7401", "https://us-2:7401"], eu = ["https://eu-1:7401"] }
    }
  }
}

variables {
  name = "shop"
  team = {
    streams = {
      orders   = { partitions = 8, retention_ms = 604800000, min_regions = 2, publishers = ["checkout"], readers = ["billing", "user:ada@example.com"] }
      invoices = { publishers = ["billing"], groups = { mails = ["mailer"], reports = null } }
    }
    services = {
      checkout = { description = "takes orders" }
      billing  = { api_key = false }
      mailer   = { api_key = false }
    }
  }
}

run "all_that_the_team_needs" {
  assert {
    condition     = toset(keys(meridian_grant.team)) == toset(["checkout publisher orders", "billing consumer orders", "user:ada@example.com consumer orders", "billing publisher invoices", "mailer consumer invoices@mails"])
    error_message = "Other rights than the map gives: ${join(", ", keys(meridian_grant.team))}"
  }
  assert {
    condition     = meridian_grant.team["user:ada@example.com consumer orders"].principal == "user:ada@example.com" && meridian_grant.team["billing publisher invoices"].resource == "shop/invoices" && meridian_grant.team["mailer consumer invoices@mails"].resource == "shop/invoices@mails"
    error_message = "A right is for somebody or something else."
  }
  assert {
    condition     = length(meridian_quota.team) == 0
    error_message = "The map has no quota."
  }
  assert {
    condition     = keys(meridian_api_key.team) == ["checkout"]
    error_message = "billing shows a certificate, and needs no key."
  }
  assert {
    condition     = output.environment.checkout == { MERIDIAN_ENDPOINT = "https://us-1:7401,https://us-2:7401", MERIDIAN_API_KEY_FILE = "./shop-checkout.key" }
    error_message = "The environment is ${jsonencode(output.environment)}."
  }
}

run "settings_of_streams" {
  assert {
    condition     = meridian_stream.team["orders"].retention_ms == 604800000 && meridian_stream.team["invoices"].retention_ms == null && meridian_stream.team["orders"].partitions == 8 && meridian_stream.team["invoices"].deletion_protection
    error_message = "The streams are ${jsonencode(meridian_stream.team)}."
  }
  assert {
    condition     = meridian_stream.team["orders"].min_regions == 2 && meridian_stream.team["invoices"].min_regions == null
    error_message = "The streams are ${jsonencode(meridian_stream.team)}."
  }
}

run "dead_letters_and_home_tenants" {
  assert {
    condition     = keys(meridian_grant.dead_letters) == ["mailer consumer invoices.mails.dead"] && meridian_tenant.team.destroy_dead_letters
    error_message = "The grants on dead letters are ${jsonencode(keys(meridian_grant.dead_letters))}."
  }
  assert {
    condition     = meridian_service_account.team["billing"].home_tenant == "shop"
    error_message = "A service has no home tenant."
  }
}

run "keys_for_a_secret_store" {
  command = plan
  variables {
    key_command = ["store", "bus/{account}"]
  }
  assert {
    condition     = join(" ", meridian_api_key.team["checkout"].command) == "store bus/shop-checkout" && keys(output.environment.checkout) == ["MERIDIAN_ENDPOINT"]
    error_message = "The key goes to ${jsonencode(meridian_api_key.team["checkout"].command)}."
  }
}

run "surviving_team_gets_endpoints_in_all_regions" {
  command = plan
  variables {
    region = "eu"
    team   = { survive = "region", streams = { orders = { readers = ["billing"] } }, services = { billing = { api_key = false } } }
  }
  assert {
    condition     = output.environment.billing.MERIDIAN_ENDPOINT == "https://eu-1:7401,https://us-1:7401,https://us-2:7401"
    error_message = "The environment is ${jsonencode(output.environment)}."
  }
}

run "in_another_region" {
  variables {
    region = "eu"
    tls_ca = "/etc/meridian/ca.crt"
  }
  assert {
    condition     = output.environment.billing == { MERIDIAN_ENDPOINT = "https://eu-1:7401", MERIDIAN_TLS_CA = "/etc/meridian/ca.crt" }
    error_message = "The environment is ${jsonencode(output.environment)}."
  }
}

run "a_region_that_is_not_there" {
  command = plan
  variables {
    region = "mars"
  }
  expect_failures = [data.meridian_regions.all]
}

run "a_publisher_that_nobody_knows" {
  command = plan
  variables {
    team = { streams = { orders = { publishers = ["chekout"] } } }
  }
  expect_failures = [meridian_tenant.team]
}

run "a_service_without_a_stream" {
  command = plan
  variables {
    team = { streams = {}, services = { billing = {} } }
  }
  expect_failures = [meridian_tenant.team]
}

run "a_name_with_a_space" {
  command = plan
  variables {
    name = "the shop"
  }
  expect_failures = [var.name]
}

run "a_service_with_nothing_behind_its_name" {
  command = plan
  variables {
    team = { streams = {}, services = { billing = null } }
  }
  expect_failures = [meridian_tenant.team]
}

run "a_mistyped_setting" {
  command = plan
  variables {
    team = { streams = { orders = { partitons = 8 } } }
  }
  expect_failures = [meridian_tenant.team]
}

run "a_mistyped_part" {
  command = plan
  variables {
    team = { streams = {}, servces = {} }
  }
  expect_failures = [var.team]
}

run "a_reader_that_is_no_list" {
  command = plan
  variables {
    team = { streams = { orders = { readers = "user:ada@example.com" } } }
  }
  expect_failures = [meridian_tenant.team]
}

run "members_of_no_group" {
  command = plan
  variables {
    team = { streams = { orders = { groups = ["user:ada@example.com"] } } }
  }
  expect_failures = [meridian_tenant.team]
}

run "a_group_with_a_name_in_place_of_a_list" {
  command = plan
  variables {
    team = { streams = { orders = { groups = { mails = "user:ada@example.com" } } } }
  }
  expect_failures = [meridian_tenant.team]
}

run "a_group_from_the_identity_provider" {
  command = plan
  variables {
    team = { streams = { orders = { readers = ["group:/shop/Data Analysts"] } } }
  }
  assert {
    condition     = meridian_grant.team["group:/shop/Data Analysts consumer orders"].principal == "group:/shop/Data Analysts"
    error_message = "The group has no grant."
  }
}

run "a_quota" {
  command = plan
  variables {
    team = { streams = {}, quota = { streams = 0, ingress_bytes_per_second = 1048576 } }
  }
  assert {
    condition     = meridian_quota.team[0].streams == 0 && meridian_quota.team[0].ingress_bytes_per_second == 1048576 && meridian_quota.team[0].connections == null
    error_message = "The quota is ${jsonencode(meridian_quota.team)}."
  }
}

run "a_mistyped_limit" {
  command = plan
  variables {
    team = { streams = {}, quota = { ingress = 1048576 } }
  }
  expect_failures = [var.team]
}
