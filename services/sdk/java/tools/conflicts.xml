<?xml version="1.0" encoding="UTF-8"?>
<!-- Lists libraries that the client also contains, in other versions. `../test.sh install` puts them in the application. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>meridian.tests</groupId>
  <artifactId>conflicts</artifactId>
  <version>1</version>
  <packaging>pom</packaging>

  <dependencies>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-netty</artifactId>
      <version>1.82.1</version>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-protobuf</artifactId>
      <version>1.82.1</version>
    </dependency>
    <dependency>
      <groupId>meridian</groupId>
      <artifactId>meridian-client</artifactId>
      <version>0.4.0</version>
    </dependency>
  </dependencies>
</project>
