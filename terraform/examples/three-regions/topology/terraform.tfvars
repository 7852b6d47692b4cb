added_regions = {
  # uk = { founders = [10, 11, 12] }
}
