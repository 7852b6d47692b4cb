uuid    = "0b0e1b5c-6d0e-4d0e-9a52-6f4c1a3f7e21" # generate your own with uuidgen
package = "https://packages.example.com/meridian.deb"

regions = {
  us = {
    id = 1
    nodes = {
      us-1 = { id = 1, address = "10.1.0.1", zone = "us-a", disk = "/dev/disk/by-id/virtio-us-1" }
      us-2 = { id = 2, address = "10.1.0.2", zone = "us-b", disk = "/dev/disk/by-id/virtio-us-2" }
      us-3 = { id = 3, address = "10.1.0.3", zone = "us-c", disk = "/dev/disk/by-id/virtio-us-3" }
    }
  }
  eu = {
    id = 2
    nodes = {
      eu-1 = { id = 4, address = "10.2.0.1", zone = "eu-a", disk = "/dev/disk/by-id/virtio-eu-1" }
      eu-2 = { id = 5, address = "10.2.0.2", zone = "eu-b", disk = "/dev/disk/by-id/virtio-eu-2" }
      eu-3 = { id = 6, address = "10.2.0.3", zone = "eu-c", disk = "/dev/disk/by-id/virtio-eu-3" }
    }
  }
  ap = {
    id = 3
    nodes = {
      ap-1 = { id = 7, address = "10.3.0.1", zone = "ap-a", disk = "/dev/disk/by-id/virtio-ap-1" }
      ap-2 = { id = 8, address = "10.3.0.2", zone = "ap-b", disk = "/dev/disk/by-id/virtio-ap-2" }
      ap-3 = { id = 9, address = "10.3.0.3", zone = "ap-c", disk = "/dev/disk/by-id/virtio-ap-3" }
    }
  }
  # To add a region to the running cluster, uncomment this entry and the one in topology/terraform.tfvars.
  # uk = {
  #   joins_as = "region"
  #   nodes = {
  #     uk-1 = { id = 10, address = "10.4.0.1", zone = "uk-a", disk = "/dev/disk/by-id/virtio-uk-1" }
  #     uk-2 = { id = 11, address = "10.4.0.2", zone = "uk-b", disk = "/dev/disk/by-id/virtio-uk-2" }
  #     uk-3 = { id = 12, address = "10.4.0.3", zone = "uk-c", disk = "/dev/disk/by-id/virtio-uk-3" }
  #   }
  # }
}
