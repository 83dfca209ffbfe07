<?xml version="1.0" encoding="UTF-8"?>
<!-- TiKV's own Java client, as it is published, against Ferrite: FERRITE=path/to/ferrite mvn -B -q -Dout=DIR test
     What the clusters and the client logged is kept in DIR/logs. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>ferrite</groupId>
  <artifactId>ecosystem-java</artifactId>
  <version>0</version>

  <properties>
    <out>${java.io.tmpdir}/ferrite-ecosystem-java</out>
    <tikv.version>3.3.5</tikv.version>
    <sources.included>**/*.java</sources.included>
    <sources.excluded>**/CdcTest.java</sources.excluded>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>

  <profiles>
    <!-- Release 3.2.0 has the CDCClient, which 3.3.5 lacks. -->
    <profile>
      <id>cdc</id>
      <properties>
        <tikv.version>3.2.0</tikv.version>
        <sources.included>**/CdcTest.java</sources.included>
        <sources.excluded>none</sources.excluded>
      </properties>
    </profile>
  </profiles>

  <dependencies>
    <dependency><groupId>org.tikv</groupId><artifactId>tikv-client-java</artifactId><version>${tikv.version}</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-jdk14</artifactId><version>2.0.20</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-api</artifactId><version>2.0.20</version></dependency>
    <dependency><groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId><version>6.1.3</version></dependency>
  </dependencies>

  <build>
    <directory>${out}</directory>
    <plugins>
      <plugin><artifactId>maven-resources-plugin</artifactId><version>3.5.0</version></plugin>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.16.0</version>
        <configuration>
          <testIncludes><include>**/Cluster.java</include><include>${sources.included}</include></testIncludes>
          <testExcludes><exclude>${sources.excluded}</exclude></testExcludes>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-surefire-plugin</artifactId>
        <version>3.6.1</version>
        <configuration>
          <!-- A short run gains nothing from the second compiler, which would take a core from the cluster. -->
          <argLine>-XX:TieredStopAtLevel=1 -XX:+UseSerialGC</argLine>
          <workingDirectory>${out}</workingDirectory>
          <systemPropertyVariables>
            <junit.jupiter.testinstance.lifecycle.default>per_class</junit.jupiter.testinstance.lifecycle.default>
            <junit.jupiter.execution.timeout.default>60s</junit.jupiter.execution.timeout.default>
          </systemPropertyVariables>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
