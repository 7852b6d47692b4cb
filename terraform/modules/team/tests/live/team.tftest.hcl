# Tests the module against the real cluster in MERIDIAN_CLUSTER: `terraform test -test-directory=tests/live`
provider "meridian" {
  timeout = "2m"
}

variables {
  name = "team-test"
  team = {
    streams = {
      orders = { partitions = 2, publishers = ["checkout"], readers = ["billing"], groups = { mails = ["mailer"] }, deletion_protection = false }
    }
    services = {
      checkout = { description = "takes orders" }
      billing  = {}
      mailer   = {}
    }
    quota = { streams = 1, partitions = 2 }
  }
}

run "a_team_comes" {
  assert {
    condition     = output.streams == { orders = 2 } && length(output.environment) == 3
    error_message = "The team has ${jsonencode(output.streams)} and ${jsonencode(output.environment)}."
  }
  assert {
    condition     = alltrue([for service in output.environment : startswith(file(service.MERIDIAN_API_KEY_FILE), "mk_")])
    error_message = "A service has no key."
  }
}

run "and_needs_nothing_more" {
  command = plan
  assert {
    condition     = output.streams == { orders = 2 }
    error_message = "Something changed: ${jsonencode(output.streams)}."
  }
}
