# Every location has the same zones, because a mock cannot depend on its arguments.
mock_data "google_compute_zones" {
  defaults = { project = "acme-bus", names = ["zone-a", "zone-ai1a", "zone-b", "zone-c"] }
}

mock_data "google_compute_machine_types" {
  defaults = {
    machine_types = [{
      name         = "offered", description = "", self_link = "", guest_cpus = 4, memory_mb = 16384, is_shared_cpus = false
      accelerators = [], bundled_local_ssds = [], deprecated = [], maximum_persistent_disks = 128, maximum_persistent_disks_size_gb = 1000
    }]
  }
}

mock_data "google_compute_image" {
  defaults = { self_link = "https://www.googleapis.com/compute/v1/projects/debian-cloud/global/images/debian-13-v1" }
}

mock_data "google_compute_subnetwork" {
  defaults = { network = "https://www.googleapis.com/compute/v1/projects/acme-host/global/networks/shared", ip_cidr_range = "10.2.0.0/24" }
}

mock_data "google_storage_bucket_object_content" {
  defaults = { content = "the CA certificate" }
}

mock_resource "google_compute_disk" {
  defaults = { users = ["machine"] }
}

# The provider validates the format of these values where they are used.
mock_resource "google_compute_network" {
  defaults = { id = "projects/acme-bus/global/networks/new" }
}

mock_resource "google_compute_address" {
  defaults = { address = "192.0.2.1" }
}

mock_resource "google_service_account" {
  defaults = { member = "serviceAccount:node@acme-bus.iam.gserviceaccount.com" }
}
